# shellcheck shell=sh
# The functions that the install scripts for RabbitMQ and Prometheus share.
# shellcheck disable=SC2034 # Those scripts read `adopt` and `is_dry_run`.

fail() {
    echo "error: $*" >&2
    exit 1
}

parse_arguments() {
    usage='usage: tar -xf BUNDLE install && ./install BUNDLE [--adopt] [--dry-run]'
    adopt=false
    is_dry_run=false
    bundle=
    for argument; do
        case $argument in
            --adopt) adopt=true ;;
            --dry-run) is_dry_run=true ;;
            -*) fail "unknown option $argument; $usage" ;;
            *)
                [ -z "$bundle" ] || fail "$usage"
                bundle=$argument
                ;;
        esac
    done
    [ -n "$bundle" ] || fail "$usage"
}

# preview_file SOURCE TARGET: prints the change, if there is one. The rollout script looks for the word `would`.
preview_file() {
    [ ! -f "$1" ] || cmp -s "$1" "$2" || echo "would install $2"
}

# Extracts `bundle` into the temporary directory `work`.
extract_archive() {
    [ -f "$bundle" ] || fail "$bundle is not a file"
    work=$(mktemp -d /tmp/packetboat.XXXXXXXX)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT PIPE TERM

    # Two empty blocks end an archive. tar also accepts a copy that was cut off between two files.
    if [ "$(tail -c 1024 "$bundle" | tr -d '\000' | wc -c)" != 0 ] || ! tar -xmf - -C "$work" <"$bundle"; then
        fail "$bundle is truncated or not a tar file; copy it again"
    fi
}
