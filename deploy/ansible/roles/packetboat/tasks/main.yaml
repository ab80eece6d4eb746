---
- name: Check that the topology defines this host's nodes
  vars:
    packetboat_mesh: "{{ lookup('ansible.builtin.file', packetboat_topology) | from_yaml }}"
    packetboat_unknown: >-
      {{ packetboat_agents | difference(packetboat_mesh.agents | default({}, true) | map('string') | list)
         + packetboat_consumers | difference(packetboat_mesh.consumers | default({}, true) | map('string') | list) }}
  ansible.builtin.assert:
    that: packetboat_unknown | length == 0
    fail_msg: >-
      {{ packetboat_topology }} does not define {{ packetboat_unknown | join(', ') }};
      add the missing nodes, or fix packetboat_agents and packetboat_consumers for this host
    quiet: true

- name: Read the host architecture if the play has not gathered facts
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", platform]
  when: ansible_facts.architecture is not defined

# Avoid /tmp, which hardened hosts mount with noexec.
- name: Create the staging directory
  ansible.builtin.tempfile:
    state: directory
    path: /var/cache
    prefix: packetboat-
  register: packetboat_new
  changed_when: false
  check_mode: false

- name: Roll out
  block:
    - name: Validate the change before applying it
      ansible.builtin.import_tasks: check.yaml

    - name: Install the files
      ansible.builtin.import_tasks: install.yaml

    - name: Run the nodes
      ansible.builtin.import_tasks: nodes.yaml
  always:
    - name: Remove the staging directory
      ansible.builtin.file:
        path: "{{ packetboat_new.path }}"
        state: absent
      changed_when: false
      check_mode: false
      diff: false
