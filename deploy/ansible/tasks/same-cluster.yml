# Fails if the host has the secret of another cluster than the folder, or if that is missing. A secret has the certificates
# of two CAs, and each step of a rotation keeps one of each. Unlike `leasehold setup`, this needs no running node.
- name: Read the CAs in the host's secret
  ansible.builtin.shell: >-
    [ ! -e /etc/leasehold/cluster.secret ] || sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' /etc/leasehold/cluster.secret
  become: true
  check_mode: false
  changed_when: false
  register: host_cas

- name: Refuse the secret of another cluster
  ansible.builtin.fail:
    msg: >-
      Nothing was copied: this host belongs to a cluster, and {{ new_secret }}
      {{ 'has other CAs than its secret' if new_secret is file else 'is missing' }}. Use the folder from which that cluster was
      installed or last rotated. A new secret would lock out all of its engines. If you mean that, first stop the node and delete
      /etc/leasehold/cluster.secret on each host.
  vars:
    new_secret: "{{ leasehold_folder }}/cluster.secret"
    certificate: "BEGINCERTIFICATE-+([^-]+)"
    old_cas: "{{ host_cas.stdout.split() | join | regex_findall(certificate) }}"
    new_cas: "{{ (lookup('file', new_secret) if new_secret is file else '').split() | join | regex_findall(certificate) }}"
  when: old_cas | length > 0 and old_cas | intersect(new_cas) | length < 2
