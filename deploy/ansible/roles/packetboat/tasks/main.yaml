---
- name: Check that the topology has the nodes of this host
  vars:
    packetboat_mesh: "{{ lookup('ansible.builtin.file', packetboat_topology) | from_yaml }}"
    packetboat_unknown: >-
      {{ packetboat_agents | difference(packetboat_mesh.agents | default({}, true) | map('string') | list)
         + packetboat_consumers | difference(packetboat_mesh.consumers | default({}, true) | map('string') | list) }}
  ansible.builtin.assert:
    that: packetboat_unknown | length == 0
    fail_msg: >-
      {{ packetboat_topology }} does not have {{ packetboat_unknown | join(', ') }};
      add it there, or correct packetboat_agents and packetboat_consumers of this host
    quiet: true

# Not in /tmp, where a hardened host runs no programs.
- name: Make a folder for the new files
  ansible.builtin.tempfile:
    state: directory
    path: /var/cache
    prefix: packetboat-
  register: packetboat_new
  changed_when: false
  check_mode: false

- name: Roll out
  block:
    - name: Check the change before anything changes
      ansible.builtin.import_tasks: check.yaml

    - name: Install the files
      ansible.builtin.import_tasks: install.yaml

    - name: Run the nodes
      ansible.builtin.import_tasks: nodes.yaml
  always:
    - name: Remove the folder for the new files
      ansible.builtin.file:
        path: "{{ packetboat_new.path }}"
        state: absent
      changed_when: false
      check_mode: false
      diff: false
