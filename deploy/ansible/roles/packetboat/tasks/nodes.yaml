---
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

- name: Find the enabled nodes
  ansible.builtin.find:
    paths: /etc/systemd/system/multi-user.target.wants
    patterns: [packetboat@*.service, packetboat-consumer@*.service]
    file_type: link
  register: packetboat_enabled

# Stop unassigned nodes first, because they may hold ports that other nodes need. The package enables `edge` by default.
- name: Stop the nodes that are not assigned to this host
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: stopped
    enabled: false
  loop: "{{ packetboat_enabled.files | map(attribute='path') | map('basename') | difference(packetboat_units) }}"

# A reload keeps producers connected, so the role restarts a node only when required. Either action starts a stopped
# node. systemd waits until the node is listening, so a startup failure fails this task.
- name: Start, reload or restart this host's nodes
  vars:
    packetboat_restart: >-
      {{ packetboat_version is changed
         or packetboat_broken_off.stat.exists
         or packetboat_plan.rc | default(0) != 0
         or packetboat_plan.stdout | default('') is search('systemctl restart ' ~ item | replace('.service', '') ~ '$', multiline=true) }}
    packetboat_reload: "{{ packetboat_topology_copied is changed or packetboat_secrets_copied is changed }}"
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: "{{ 'restarted' if packetboat_restart | bool else 'reloaded' if packetboat_reload | bool else 'started' }}"
    enabled: true
  loop: "{{ packetboat_units }}"
  # With --check, a new host has no units yet.
  when: packetboat_old.stat.exists or not ansible_check_mode
