---
- name: Check for an interrupted rollout
  ansible.builtin.stat:
    path: "{{ packetboat_unfinished }}"
  register: packetboat_broken_off

- name: Mark the rollout as in progress
  ansible.builtin.copy:
    content: ""
    dest: "{{ packetboat_unfinished }}"
    mode: "0644"
  changed_when: false
  diff: false

# This task reports the change, because the apt module does not work with --check on a new host.
- name: Compare the versions
  ansible.builtin.debug:
    msg: "installed: {{ packetboat_old_version.stdout or 'nothing' }}; new: {{ packetboat_new_version.stdout }}"
  register: packetboat_version
  changed_when: packetboat_old_version.stdout != packetboat_new_version.stdout ~ ' installed'

- name: Install the new Debian package
  when: packetboat_format == 'deb' and packetboat_version is changed and not ansible_check_mode
  block:
    - name: Install xz, which Ansible needs to read the package
      ansible.builtin.apt:
        name: xz-utils
        update_cache: true

    # Prevent the package from starting or restarting services. nodes.yaml does that once the topology is installed.
    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ packetboat_new.path }}/packetboat.deb"
        policy_rc_d: 101

# rpm needs no repository, and refuses to downgrade. SYSTEMD_OFFLINE prevents the package from starting services.
- name: Install the new RPM package
  when: packetboat_format == 'rpm' and packetboat_version is changed and not ansible_check_mode
  ansible.builtin.command: # noqa: command-instead-of-module
    cmd: rpm --upgrade packetboat.rpm
    chdir: "{{ packetboat_new.path }}"
  environment:
    SYSTEMD_OFFLINE: "1"
  changed_when: true

- name: Load the RPM package's units
  when: packetboat_format == 'rpm' and (packetboat_version is changed or packetboat_broken_off.stat.exists)
  ansible.builtin.systemd:
    daemon_reload: true

- name: Install the secrets
  ansible.builtin.copy:
    content: "{{ packetboat_secrets[item] }}"
    dest: /etc/packetboat/{{ item }}
    owner: root
    group: packetboat
    mode: "0640"
  loop: "{{ packetboat_secrets | list }}"
  diff: false
  register: packetboat_secrets_copied

- name: Install the topology
  ansible.builtin.copy:
    src: "{{ packetboat_topology }}"
    dest: "{{ packetboat_file }}"
    owner: root
    group: root
    mode: "0644"
  register: packetboat_topology_copied
