---
# These tasks write only to the staging directory, so they also run with --check.
- name: Copy the bundles
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: "{{ packetboat_new.path }}/{{ item | basename }}"
    mode: "0600"
  loop: "{{ packetboat_bundle_files }}"
  changed_when: false
  check_mode: false
  diff: false

- name: Validate the bundles with the new version
  ansible.builtin.command:
    cmd: package/usr/bin/packetboat bundle install --dry-run {{ packetboat_install_arguments }}
    chdir: "{{ packetboat_new.path }}"
  register: packetboat_preview
  changed_when: ansible_check_mode and 'already up to date' not in packetboat_preview.stdout_lines
  check_mode: false

- name: Show the plan
  ansible.builtin.debug:
    var: packetboat_preview.stdout_lines
  when: ansible_check_mode
