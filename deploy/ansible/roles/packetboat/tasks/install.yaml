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

    # Prevent the package from starting or restarting services. A later task does that once the topology is installed.
    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ packetboat_new.path }}/packetboat.deb"
        policy_rc_d: 101

# rpm needs no repository, and refuses to downgrade. SYSTEMD_OFFLINE prevents the package from starting services.
# The package is not signed, and RPM 6 requires a signature by default. Its digests are still verified.
- name: Install the new RPM package
  when: packetboat_format == 'rpm' and packetboat_version is changed and not ansible_check_mode
  ansible.builtin.command: # noqa: command-instead-of-module
    cmd: rpm --upgrade --define "_pkgverify_level digest" packetboat.rpm
    chdir: "{{ packetboat_new.path }}"
  environment:
    SYSTEMD_OFFLINE: "1"
  changed_when: true

- name: Load the RPM package's units
  when: packetboat_format == 'rpm' and (packetboat_version is changed or packetboat_broken_off.stat.exists)
  ansible.builtin.systemd:
    daemon_reload: true
