# Neither the package nor these tasks restart a node.
- become: true
  vars:
    package_file: /var/cache/leasehold{{ leasehold_package | splitext | last }}
  block:
    - name: Copy the package
      ansible.builtin.copy: { src: "{{ leasehold_package }}", dest: "{{ package_file }}", mode: "0644" }

    - name: Install the .deb
      ansible.builtin.apt: { deb: "{{ package_file }}", allow_downgrade: true }
      when: package_file.endswith(".deb")

    - name: Install the .rpm, which has no signature
      ansible.builtin.dnf: { name: "{{ package_file }}", allow_downgrade: true, disable_gpg_check: true }
      when: package_file.endswith(".rpm")

    - name: Copy the configuration and the secret
      ansible.builtin.copy:
        src: "{{ leasehold_folder }}/nodes/{{ inventory_hostname | lower }}/"
        dest: /etc/leasehold/
        group: leasehold
        mode: "0640"
      diff: false
