---
# These tasks write only to the staging directory, so they also run with --check.
- name: Inspect the new version
  check_mode: false
  diff: false
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ packetboat_package }}"
        dest: "{{ packetboat_new.path }}/packetboat.{{ packetboat_format }}"
        mode: "0644"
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
