# Neither the package nor these tasks restart a node.
- become: true
  vars:
    package_file: /var/cache/leasehold{{ leasehold_package | splitext | last }}
    node_folder: "{{ leasehold_folder }}/nodes/{{ inventory_hostname | lower }}/"
  block:
    - name: Copy the package
      ansible.builtin.copy: { src: "{{ leasehold_package }}", dest: "{{ package_file }}", mode: "0644" }

    - name: Install the .deb
      ansible.builtin.apt: { deb: "{{ package_file }}", allow_downgrade: true }
      when: package_file.endswith(".deb")

    - name: Install the .rpm, which has no signature
      ansible.builtin.dnf: { name: "{{ package_file }}", allow_downgrade: true, disable_gpg_check: true }
      when: package_file.endswith(".rpm")

    # A node that starts after a power cut reads whatever is in /etc/leasehold, so only checked files get there.
    - when: leasehold_folder | length > 0 and not ansible_check_mode
      block:
        - name: Make a folder for the check
          ansible.builtin.tempfile: { state: directory, prefix: leasehold- }
          changed_when: false
          register: staging

        - name: Copy the configuration and the secret there
          ansible.builtin.copy: { src: "{{ node_folder }}", dest: "{{ staging.path }}/", mode: "0600" }
          changed_when: false
          diff: false

        # The configuration may name files that only the host has.
        - name: Check them with the installed program
          ansible.builtin.shell:
            cmd: |
              for file in /etc/leasehold/*; do [ -e "${file##*/}" ] || ln -s "$file" .; done
              leasehold config check node.toml
            chdir: "{{ staging.path }}"
          changed_when: false
          failed_when: false
          register: check

        - name: Refuse invalid files
          ansible.builtin.fail: { msg: "The files in {{ node_folder }} were not copied: {{ check.stderr }}" }
          when: check.rc != 0
      always:
        - name: Remove that folder
          ansible.builtin.file: { path: "{{ staging.path }}", state: absent }
          changed_when: false
          diff: false
          when: staging.path is defined

    - name: Copy the configuration and the secret
      ansible.builtin.copy: { src: "{{ node_folder }}", dest: /etc/leasehold/, group: leasehold, mode: "0640" }
      diff: false
      when: leasehold_folder | length > 0
