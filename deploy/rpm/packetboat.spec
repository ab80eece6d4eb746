# deploy/release/package builds this file. It defines the macros that start with `pb_`, and provides the files of the
# Debian package in the directory `pb_tree`. The scriptlets call systemctl directly, because Debian lacks the systemd
# macros.

# The binary is packaged unchanged.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

# The same input produces the same package.
%global _buildhost packetboat.invalid
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

%global nodes 'packetboat@*.service' 'packetboat-consumer@*.service'
%global wants /etc/systemd/system/multi-user.target.wants
%global enabled_nodes %{wants}/packetboat@*.service %{wants}/packetboat-consumer@*.service
%global topology /etc/packetboat/topology.yaml

Name: packetboat
Version: %{pb_version}
Release: %{pb_revision}
Summary: Store-and-forward agent for metrics
# licenses.txt has the licences of the linked libraries.
License: Apache-2.0
Group: System/Monitoring
Packager: %{pb_maintainer}
AutoReqProv: no
# Dependencies are paths, because package names differ between distributions. The units reload with `kill`.
Requires: /usr/bin/kill
Requires(pre): /usr/bin/getent /usr/sbin/groupadd /usr/sbin/useradd
Requires(post): /usr/bin/grep
Requires(post,preun,postun): /usr/bin/systemctl

%description
%{pb_description}

%install
cp -a "%{pb_tree}/." "%{buildroot}"

%pre
getent group packetboat >/dev/null || groupadd --system packetboat
getent passwd packetboat >/dev/null ||
    useradd --system --gid packetboat --home-dir /nonexistent --no-create-home --shell /usr/sbin/nologin packetboat

%post
# Reports the first port of the packaged topology that is in use, on any address. Fails if all ports are free.
# The kernel lists ports and states in hexadecimal: 0A is a TCP listener, and 07 an unconnected UDP socket.
report_port_conflict() {
    while read -r protocol port state; do
        pattern="^ *[0-9]+: [0-9A-F]+:$(printf %%04X "$port") [0-9A-F:]+ $state "
        if grep -Eqs "$pattern" "/proc/net/$protocol" "/proc/net/${protocol}6"; then
            echo "packetboat: did not enable packetboat@edge, because another program uses port $port/$protocol."
            echo "packetboat: install a bundle, or edit /etc/packetboat/topology.yaml and run: systemctl enable --now packetboat@edge"
            return 0
        fi
    done <<PORTS
tcp 2003 0A
udp 2003 07
tcp 61613 0A
tcp 9613 0A
PORTS
    return 1
}

# The argument is 1 on the first installation, and greater on an upgrade or a downgrade.
if [ "$1" = 1 ] && ! report_port_conflict; then
    systemctl --quiet --no-reload enable packetboat@edge.service || true
fi
# An invalid topology must neither stop a running node nor fail the installation.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    for unit in $(/usr/lib/packetboat/list-restartable); do
        systemctl try-restart "$unit" || true
    done
    for link in %{enabled_nodes}; do
        [ ! -L "$link" ] || systemctl start "${link##*/}" || true
    done
fi

%preun
# The argument is 0 on removal. An upgrade runs this scriptlet after the new package has restarted the nodes.
if [ "$1" = 0 ]; then
    [ ! -d /run/systemd/system ] || systemctl stop %{nodes} || true
    for link in %{enabled_nodes}; do
        [ ! -L "$link" ] || systemctl --quiet --no-reload disable "${link##*/}" || true
    done
fi

%postun
if [ "$1" = 0 ]; then
    # rpm renames an edited topology. A later installation needs it in place to deliver the remaining backlog.
    if [ -e %{topology}.rpmsave ] && [ ! -e %{topology} ] && mv %{topology}.rpmsave %{topology}; then
        echo "packetboat: restored the edited topology as %{topology}"
    fi
    [ ! -d /run/systemd/system ] || systemctl daemon-reload || true
fi

%files -f %{pb_files}

%changelog
* %{pb_date} %{pb_maintainer} - %{version}-%{release}
- /usr/share/doc/packetboat/changelog.gz lists the changes.
