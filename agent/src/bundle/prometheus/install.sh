#!/bin/sh
# Installs a Packetboat bundle on a Prometheus host. Run it as root, and again whenever the bundle changes:
#
#   tar -xOf BUNDLE install | sh -s BUNDLE
set -eu

directory=/etc/prometheus/packetboat
mesh_directory=$directory/@MESH@
config=/etc/prometheus/prometheus.yml
alertmanager_config=/etc/prometheus/alertmanager.yml

fail() {
    echo "error: $*" >&2
    exit 1
}

# is_unmodified PACKAGE FILE: the file is as its Debian package installed it.
is_unmodified() {
    [ -f "$2" ] || return 1
    checksum=$(md5sum <"$2" | cut -d ' ' -f 1)
    dpkg-query --show --showformat '${Conffiles}\n' "$1" 2>/dev/null | grep -qF "$2 $checksum"
}

install_files() {
    [ -d "$directory" ] || install -d -m 0755 "$directory"
    [ -d "$mesh_directory" ] || install -d -m 0755 "$mesh_directory"
    install -m 0644 rules.yaml alertmanager.yaml "$directory/"
    install -m 0644 job.yaml targets.json "$mesh_directory/"
    for file in *.pem; do
        [ ! -f "$file" ] || install -m 0640 -g prometheus "$file" "$mesh_directory/"
    done
}

# Succeeds if the configuration names the rules and every file that the job needs.
has_job_and_rules() {
    for path in "$directory/rules.yaml" $(grep -o "$mesh_directory/[a-z.]*" job.yaml); do
        grep -qs "^[^#]*${path#/etc/prometheus/}" "$config" || return 1
    done
}

configure_prometheus() {
    if is_unmodified prometheus "$config"; then
        sed -e "/^rule_files:/a\\  - $directory/rules.yaml" -e '/^scrape_configs:/r job.yaml' "$config" >prometheus.yml
        promtool check config prometheus.yml >/dev/null
        cat prometheus.yml >"$config"
        echo "Added the job and the rules to $config."
    fi

    if ! has_job_and_rules; then
        printf 'rule_files:\n  - %s\nscrape_configs:\n' "$directory/rules.yaml"
        cat job.yaml
        fail "$config has your own settings, so it was not changed; add the entries above, and run this command again"
    fi

    promtool check config "$config" >/dev/null
    systemctl reload-or-restart prometheus
    echo "Prometheus now scrapes the nodes in $mesh_directory/targets.json."
}

configure_alertmanager() {
    if is_unmodified prometheus-alertmanager "$alertmanager_config"; then
        cat alertmanager.yaml >"$alertmanager_config"
        systemctl restart prometheus-alertmanager
    fi

    if cmp -s alertmanager.yaml "$alertmanager_config"; then
        echo "Alerts notify nobody until you add your integrations to the receivers in $alertmanager_config."
    elif ! grep -qs Packetboat "$alertmanager_config"; then
        echo "Alertmanager was not changed. For one notification per fault, merge $directory/alertmanager.yaml into its configuration."
    fi
}

main() {
    [ $# = 1 ] || fail "name the bundle: tar -xOf BUNDLE install | sh -s BUNDLE"
    [ "$(id -u)" = 0 ] || fail "run this as root: tar -xOf $1 install | sudo sh -s $1"
    command -v promtool >/dev/null || fail "promtool was not found; install the package prometheus"

    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    tar -xmf "$1" -C "$work"
    cd "$work"
    [ -f job.yaml ] || fail "$1 is not a Prometheus bundle"

    install_files
    configure_prometheus
    configure_alertmanager
}

# Standard input is this script, which no command may consume.
main "$@" </dev/null
