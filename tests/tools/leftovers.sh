# shellcheck shell=bash
# Finds and removes the processes, disks and namespaces that a test run leaves behind. `tests/run` sources this file.

# This mark is in the environment of every process of this run, in the path of every disk that it mounts, and
# in the name of every network namespace. If one is left at the end, the test that made it has a defect. The
# script then names it and removes it. It ends processes by their id.
PACKETBOAT_TEST_RUN="$$-$(date +%s)"
export PACKETBOAT_TEST_RUN

left_over() {
  local folder
  for folder in /proc/[0-9]*; do
    [ "${folder#/proc/}" != $$ ] && [ "${folder#/proc/}" != "$BASHPID" ] &&
      grep -qzx "PACKETBOAT_TEST_RUN=$PACKETBOAT_TEST_RUN" "$folder/environ" 2>/dev/null &&
      echo "${folder#/proc/}"
  done
  return 0
}

unmount_left_over() {
  local mount
  while read -r _ mount _; do
    [[ $mount == *packetboat-disk-"$PACKETBOAT_TEST_RUN"* ]] || continue
    echo "tests/run: left over: the disk $mount" >&2
    umount -l "$mount" && rm -rf "${mount%/*}"
    # The last mount goes first, because its image may be an earlier mount.
  done < <(tac /proc/mounts)
}

delete_left_over_namespaces() {
  local namespace
  for namespace in /run/netns/packetboat-"$PACKETBOAT_TEST_RUN"-*; do
    [ -e "$namespace" ] || continue
    echo "tests/run: left over: the network namespace ${namespace##*/}" >&2
    ip netns delete "${namespace##*/}"
  done
}

end_left_over() {
  local status=$? process
  # An installation that ends halfway would damage the machine.
  wait
  unmount_left_over
  delete_left_over_namespaces
  # The shared brokers notice the end of the run and stop by themselves. That takes a moment.
  for _ in $(seq 100); do
    [ -n "$(left_over)" ] || exit $status
    sleep 0.1
  done
  for process in $(left_over); do
    echo "tests/run: left over: $process $(tr '\0' ' ' <"/proc/$process/cmdline")" >&2
    kill -KILL "$process" 2>/dev/null || true
  done
  exit 1
}
