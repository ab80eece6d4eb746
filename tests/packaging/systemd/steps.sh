#!/bin/bash
# The beginning of each script that `boot` runs. The last line of a script's output is its verdict.
set -Eeuo pipefail
trap '[ $BASH_SUBSHELL != 0 ] || { echo "failed in line $LINENO: $BASH_COMMAND"; journalctl --no-pager -n 30 -o cat -u "packetboat*"; }' ERR

# Nobody answers the questions of apt.
echo 'APT::Get::Assume-Yes "true"; quiet "2"; Dpkg::Use-Pty "false";' >/etc/apt/apt.conf.d/90unattended

# say STEP: prints the name of the next step.
say() { echo "== $*"; }
# until_true COMMAND...: repeats the command for at most a minute, until it succeeds.
until_true() {
    local tries=600
    until "$@" >/dev/null 2>&1; do
        tries=$((tries - 1))
        [ "$tries" -gt 0 ] || return 1
        sleep 0.1
    done
}
# http PATH: prints the response if its status is 200.
http() {
    local answer
    exec 3<>/dev/tcp/127.0.0.1/9613
    printf 'GET %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' "$1" >&3
    answer=$(cat <&3)
    exec 3>&-
    [[ $answer == "HTTP/1.1 200"* ]] && echo "$answer"
}
# spool_has AGENT NAME: the metric waits in the agent's spool, once. The agent's own figures may wait beside it.
spool_has() { [ "$(packetboat spool export --dir "/var/lib/packetboat/$1" --waiting | grep -c "^$2 ")" = 1 ]; }
# block KIND [PAGE]: prints the fenced blocks of this kind.
block() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{/^\`\`\`/!p}" "${@:2}"; }
# install_rpm_tools: installs rpm and dnf. The RPM database is empty on Debian, so a stub package declares the programs
# that a Red Hat base system provides.
install_rpm_tools() {
    apt-get install --no-install-recommends cpio dnf procps rpm >/dev/null 2>&1
    mkdir -p /etc/rpm
    echo '%_dbpath /var/lib/rpm' >/etc/rpm/macros
    cat >/tmp/base.spec <<'SPEC'
Name: base
Version: 1
Release: 1
Summary: Base system
License: none
BuildArch: noarch
Provides: system-release /bin/sh /usr/bin/getent /usr/bin/grep /usr/bin/kill /usr/bin/systemctl /usr/sbin/groupadd /usr/sbin/useradd
%description
%files
SPEC
    rpmbuild -bb --quiet --define '_topdir /tmp/rpm' /tmp/base.spec
    rpm --install /tmp/rpm/RPMS/noarch/base-1-1.noarch.rpm
}
