---
- name: Check that this host has either bundles or a topology
  ansible.builtin.assert:
    that: >-
      (packetboat_agents | length + packetboat_consumers | length + packetboat_secrets | length == 0
       if packetboat_has_bundles | bool else packetboat_topology is defined)
    fail_msg: >-
      set either packetboat_bundles, or packetboat_topology with packetboat_agents, packetboat_consumers and packetboat_secrets
    quiet: true

- name: Check that the topology defines this host's nodes
  when: not packetboat_has_bundles | bool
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
    - name: Unpack the package
      ansible.builtin.import_tasks: unpack.yaml

    - name: Validate the topology before applying it
      ansible.builtin.import_tasks: check.yaml
      when: not packetboat_has_bundles | bool

    - name: Validate the bundles before applying them
      ansible.builtin.import_tasks: check-bundles.yaml
      when: packetboat_has_bundles | bool

    - name: Install the package
      ansible.builtin.import_tasks: install.yaml

    - name: Install the topology and run the nodes
      ansible.builtin.import_tasks: nodes.yaml
      when: not packetboat_has_bundles | bool

    - name: Install the bundles and run the nodes
      ansible.builtin.import_tasks: bundles.yaml
      when: packetboat_has_bundles | bool

    - name: Mark the rollout as complete
      ansible.builtin.file:
        path: "{{ packetboat_unfinished }}"
        state: absent
      changed_when: false
      diff: false
  always:
    - name: Remove the staging directory
      ansible.builtin.file:
        path: "{{ packetboat_new.path }}"
        state: absent
      changed_when: false
      check_mode: false
      diff: false
