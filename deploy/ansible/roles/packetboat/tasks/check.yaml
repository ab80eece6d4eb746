---
# These tasks write only to the staging directory, so they also run with --check.
- name: Validate the new topology with the new version
  check_mode: false
  diff: false
  block:
    - name: Copy the package and the topology
      ansible.builtin.copy:
        src: "{{ item.value }}"
        dest: "{{ packetboat_new.path }}/{{ item.key }}"
        mode: "0644"
      loop: "{{ {'packetboat.' ~ packetboat_format: packetboat_package, 'topology.yaml': packetboat_topology} | dict2items }}"
      changed_when: false

    - name: Read the package architecture
      ansible.builtin.command:
        cmd: "{{ packetboat_commands[packetboat_format].architecture }}"
        chdir: "{{ packetboat_new.path }}"
      register: packetboat_built_for
      changed_when: false

    - name: Reject a package for another architecture
      ansible.builtin.assert:
        that: packetboat_debian_architectures.get(packetboat_built_for.stdout, packetboat_built_for.stdout) == packetboat_architecture
        fail_msg: >-
          {{ packetboat_package }} is built for {{ packetboat_built_for.stdout }}, but this host is {{ packetboat_architecture }};
          set packetboat_package to the matching package
        quiet: true

    - name: Unpack the package
      ansible.builtin.command:
        cmd: "{{ packetboat_commands[packetboat_format].unpack }}"
        chdir: "{{ packetboat_new.path }}"
      changed_when: false

    - name: Read the new version
      ansible.builtin.command:
        cmd: "{{ packetboat_commands[packetboat_format].new_version }}"
        chdir: "{{ packetboat_new.path }}"
      register: packetboat_new_version
      changed_when: false

    - name: Read the installed version
      ansible.builtin.command:
        cmd: "{{ packetboat_commands[packetboat_format].old_version }}"
      register: packetboat_old_version
      changed_when: false
      failed_when: packetboat_old_version.rc > 1

    - name: Check the topology
      ansible.builtin.command:
        cmd: package/usr/bin/packetboat topology check topology.yaml
        chdir: "{{ packetboat_new.path }}"
      changed_when: false

    - name: Check for an installed topology
      ansible.builtin.stat:
        path: "{{ packetboat_file }}"
      register: packetboat_old

    # Exit code 78 means that the installed topology is invalid, which must not prevent replacing it.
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
