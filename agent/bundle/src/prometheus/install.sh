#!/bin/sh
# Installs a Packetboat bundle on a Prometheus host. Run it as root, and again whenever the bundle changes:
#
#   tar -xf BUNDLE install && ./install BUNDLE [--adopt] [--dry-run]
#
# With --adopt, it replaces the TLS files of another deployment of the mesh.
#
# shellcheck disable=SC2154 # The functions from extract.sh set `bundle`, `adopt`, `is_dry_run` and `work`.
set -eu

deployment=@DEPLOYMENT@
directory=/etc/prometheus/packetboat
mesh_directory=$directory/@MESH@
config=/etc/prometheus/prometheus.yml
alertmanager_config=/etc/prometheus/alertmanager.yml
# Exists while the services have yet to load the installed files.
unfinished_marker=$mesh_directory/unfinished

# @EXTRACT@

# Unpacks the bundle into a temporary directory, and changes to it.
unpack_bundle() {
    extract_archive
    [ -f "$work/job.yaml" ] || fail "$bundle is not a Prometheus bundle"
    case $- in
        *s*) grep -qx "deployment=$deployment" "$work/install" ;; # The shell reads this script from a pipe.
        *) cmp -s "$0" "$work/install" ;;
    esac || fail "this script is from another bundle; run: tar -xf $bundle install"
    cd "$work"
}

# Sets `owns_files`. The TLS files of another deployment are replaced only with --adopt.
check_files() {
    owns_files=true
    if $adopt || [ ! -f "$mesh_directory/ca.pem" ] || grep -qsx "$deployment" "$mesh_directory/deployment"; then
        return 0
    fi

    owns_files=false
    for file in ca.pem cert.pem key.pem; do
        cmp -s "$file" "$mesh_directory/$file" ||
            fail "$mesh_directory/$file belongs to another deployment of this mesh, created from other secrets. Nothing was changed." \
                "If this is the right bundle for this host, install it with --adopt"
    done
}

# replace_file SOURCE TARGET MODE GROUP
replace_file() {
    ! cmp -s "$1" "$2" || return 0
    [ ! -f "$2" ] || cp -p "$2" "$2.previous"
    install -m "$3" -g "$4" "$1" "$2.new"
    mv "$2.new" "$2"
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
    touch "$unfinished_marker"
    if $owns_files; then
        echo "$deployment" >"$mesh_directory/deployment"
    fi
    for file in rules.yaml watchdog.yaml alertmanager.yaml; do
        replace_file "$file" "$directory/$file" 0644 root
    done
    for file in job.yaml targets.json; do
        replace_file "$file" "$mesh_directory/$file" 0644 root
    done
    for file in *.pem; do
        [ ! -f "$file" ] || replace_file "$file" "$mesh_directory/$file" 0640 prometheus
    done
}

# Succeeds if the configuration names the rules and every file that the job needs.
has_job_and_rules() {
    for path in "$directory/rules.yaml" $(grep -o "$mesh_directory/[a-z.]*" job.yaml); do
        grep -qs "^[^#]*${path#/etc/prometheus/}" "$config" || return 1
    done
}

require_job_and_rules() {
    ! has_job_and_rules || return 0
    printf 'rule_files:\n  - %s\nscrape_configs:\n' "$directory/rules.yaml"
    cat job.yaml
    fail "$config has your own settings, so it was not changed; add the entries above, and run this command again"
}

configure_prometheus() {
    if is_unmodified prometheus "$config"; then
        sed -e "/^rule_files:/a\\  - $directory/rules.yaml" -e '/^scrape_configs:/r job.yaml' "$config" >prometheus.yml
        # The watchdog always fires, so it needs the bundled routes.
        if is_unmodified prometheus-alertmanager "$alertmanager_config"; then
            sed -i "/^rule_files:/a\\  - $directory/watchdog.yaml" prometheus.yml
        fi
        promtool check config prometheus.yml >/dev/null
        cp -p "$config" "$config.previous"
        cat prometheus.yml >"$config"
        echo "Added the job and the rules to $config."
    fi

    require_job_and_rules
    promtool check config "$config" >/dev/null
    systemctl reload-or-restart prometheus
    echo "Prometheus now scrapes the nodes in $mesh_directory/targets.json."
}

# Succeeds if Alertmanager's configuration is Debian's default, or an unedited copy from an earlier bundle.
can_replace_routes() {
    ! cmp -s alertmanager.yaml "$alertmanager_config" || return 1
    is_unmodified prometheus-alertmanager "$alertmanager_config" ||
        cmp -s "$directory/alertmanager.yaml" "$alertmanager_config" ||
        cmp -s "$directory/alertmanager.yaml.previous" "$alertmanager_config"
}

report_routes() {
    if cmp -s alertmanager.yaml "$alertmanager_config"; then
        echo "Alerts notify nobody until you add your integrations to the receivers in $alertmanager_config."
    elif ! grep -qs Packetboat "$alertmanager_config"; then
        echo "Alertmanager was not changed. For one notification per fault, merge $directory/alertmanager.yaml into its configuration."
    else
        grep -o 'alertname =~\{0,1\} "[^"]*"' alertmanager.yaml | while read -r matcher; do
            grep -qF "$matcher" "$alertmanager_config" && continue
            echo "warning: Alertmanager's routes stay behind these alert rules; merge $directory/alertmanager.yaml into $alertmanager_config"
            break
        done
    fi
}

configure_alertmanager() {
    if can_replace_routes; then
        cp -p "$alertmanager_config" "$alertmanager_config.previous"
        cat alertmanager.yaml >"$alertmanager_config"
        systemctl restart prometheus-alertmanager
    fi
    report_routes
}

preview() {
    promtool --version 2>&1 | awk 'NR == 1 { print "version: Prometheus " $3 }'
    for file in rules.yaml watchdog.yaml alertmanager.yaml; do
        preview_file "$file" "$directory/$file"
    done
    for file in job.yaml targets.json *.pem; do
        preview_file "$file" "$mesh_directory/$file"
    done

    if is_unmodified prometheus "$config"; then
        echo "would add the job and the rules to $config"
    else
        require_job_and_rules
        # The configuration cannot be valid before the files that it names exist.
        [ ! -f "$mesh_directory/job.yaml" ] || promtool check config "$config" >/dev/null || fail "$config is invalid"
    fi
    [ ! -f "$unfinished_marker" ] || echo "would complete an interrupted installation"
    systemctl is-active --quiet prometheus || echo "would start Prometheus"
    if systemctl is-enabled --quiet prometheus-alertmanager 2>/dev/null && ! systemctl is-active --quiet prometheus-alertmanager; then
        echo "warning: Alertmanager is not running; run: systemctl start prometheus-alertmanager"
    fi
    if can_replace_routes; then
        echo "would install $alertmanager_config"
    else
        report_routes
    fi
}

main() {
    parse_arguments "$@"
    [ "$(id -u)" = 0 ] || fail "run this as root"
    command -v promtool >/dev/null || fail "promtool was not found; install the package prometheus"

    unpack_bundle
    check_files
    if $is_dry_run; then
        preview
        return
    fi

    install_files
    configure_prometheus
    configure_alertmanager
    rm "$unfinished_marker"
}

# Standard input may be this script, which no command may consume.
main "$@" </dev/null
