---
# These tasks write only to the staging directory, so they also run with --check.
- name: Validate the new topology with the new version
  check_mode: false
  diff: false
  block:
    - name: Copy the topology
      ansible.builtin.copy:
        src: "{{ packetboat_topology }}"
        dest: "{{ packetboat_new.path }}/topology.yaml"
        mode: "0644"
      changed_when: false

    - name: Check the topology
      ansible.builtin.command:
        cmd: package/usr/bin/packetboat topology check topology.yaml
        chdir: "{{ packetboat_new.path }}"
      changed_when: false

    - name: Check for an installed topology
      ansible.builtin.stat:
        path: "{{ packetboat_file }}"
      register: packetboat_old

    # Exit code 78 means that the installed topology is unreadable, which must not prevent replacing it.
    - name: Plan the change
      ansible.builtin.command:
        cmd: package/usr/bin/packetboat topology plan {{ packetboat_file }} topology.yaml
        chdir: "{{ packetboat_new.path }}"
      when: packetboat_old.stat.exists
      register: packetboat_plan
      changed_when: false
      failed_when: packetboat_plan.rc not in [0, 78]

- name: Show the plan
  ansible.builtin.debug:
    var: packetboat_plan.stdout_lines
  when: packetboat_old.stat.exists

# The plan prints effects that may lose metrics in upper case, such as ORPHAN.
- name: Reject a change that may lose metrics
  vars:
    packetboat_losses: "{{ packetboat_plan.stdout_lines | default([]) | select('match', '[A-Z]+ ') | list }}"
  ansible.builtin.assert:
    that: packetboat_allow_loss | bool or packetboat_losses | length == 0
    fail_msg: "{{ packetboat_losses | join('; ') }}. To apply this change anyway, add -e packetboat_allow_loss=true"
    quiet: true
