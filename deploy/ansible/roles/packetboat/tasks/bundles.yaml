---
- name: Apply the bundles
  when: not ansible_check_mode
  block:
    - name: Install the bundles
      vars:
        packetboat_restart: "{{ '--restart' if packetboat_version is changed or packetboat_broken_off.stat.exists else '' }}"
      ansible.builtin.command:
        cmd: /usr/bin/packetboat bundle install {{ packetboat_restart }} {{ packetboat_install_arguments }}
        chdir: "{{ packetboat_new.path }}"
      register: packetboat_installed
      changed_when: "'already up to date' not in packetboat_installed.stdout_lines"

    # The output has warnings about unreachable next hops and undelivered metrics.
    - name: Show the result
      ansible.builtin.debug:
        var: packetboat_installed.stdout_lines
