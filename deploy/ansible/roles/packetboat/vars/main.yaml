---
packetboat_file: /etc/packetboat/topology.yaml
# This file exists during a rollout. If a run is interrupted, the next run finds the file and restarts the nodes.
packetboat_unfinished: /run/packetboat-rollout
packetboat_units: >-
  {{ packetboat_agents | map('regex_replace', '^(.+)$', 'packetboat@\1.service') | list
     + packetboat_consumers | map('regex_replace', '^(.+)$', 'packetboat-consumer@\1.service') | list }}
# Argument validation also accepts a single path in place of a list.
packetboat_bundle_files: "{{ [packetboat_bundles] | flatten }}"
packetboat_has_bundles: "{{ packetboat_bundle_files | length > 0 }}"
packetboat_install_arguments: >-
  {{ '--allow-loss' if packetboat_allow_loss | bool else '' }}
  {{ '--ignore-connection-errors' if packetboat_ignore_connection_errors | bool else '' }}
  -- {{ packetboat_bundle_files | map('basename') | map('quote') | join(' ') }}
packetboat_debian_architectures: { x86_64: amd64, aarch64: arm64 }
# An inventory can use this variable in the name of a Debian package.
packetboat_architecture: "{{ packetboat_debian_architectures.get(ansible_facts.architecture, ansible_facts.architecture) }}"
packetboat_format: "{{ 'rpm' if packetboat_package.endswith('.rpm') else 'deb' }}"
# These commands run in the staging directory.
packetboat_commands:
  deb:
    architecture: dpkg-deb --field packetboat.deb Architecture
    unpack: dpkg-deb --extract packetboat.deb package
    new_version: dpkg-deb --field packetboat.deb Version
    old_version: dpkg-query --show '--showformat=${Version} ${db:Status-Status}' packetboat
  rpm:
    architecture: rpm --query --queryformat %{ARCH} --package packetboat.rpm
    unpack: sh -c 'mkdir package && cd package && rpm2cpio ../packetboat.rpm | cpio --extract --make-directories'
    new_version: rpm --query --queryformat %{VERSION}-%{RELEASE} --package packetboat.rpm
    old_version: rpm --query --queryformat '%{VERSION}-%{RELEASE} installed' packetboat
