# Installs a cluster, or adds the inventory's new hosts to it. It also gives the nodes each step of a rotation. It
# restarts no node, so a running node uses a new package or setting only after patch.yml. Only the first run needs the activation code.
#
#   ansible-playbook -i inventory.yml install.yml -e leasehold_activation_code=CODE
- name: Install Leasehold
  hosts: leasehold
  gather_facts: false
  any_errors_fatal: true
  tasks:
    # Before `setup`, which would make new secrets if the folder is missing.
    - ansible.builtin.import_tasks: tasks/same-cluster.yml

    - name: Write the cluster's files
      ansible.builtin.command: >-
        leasehold setup --output json --profile {{ leasehold_profile | quote }}
        --out {{ leasehold_folder | quote }} --trust {{ leasehold_vendor_key | quote }}
        {% for host in groups.leasehold %} {{ host }}={{ hostvars[host].site | quote }} {% endfor %}
      delegate_to: localhost
      become: false
      run_once: true
      register: setup
      changed_when: setup.rc == 0 and (setup.stdout | from_json).changed

    - name: Show its warnings
      ansible.builtin.debug: { msg: "{{ setup.stderr_lines | map('from_json') | map(attribute='message') }}" }
      run_once: true
      when: setup.stderr | default("") | length > 0

    - ansible.builtin.import_tasks: tasks/files.yml

    - name: Start the node
      ansible.builtin.systemd_service: { name: leasehold, state: started, enabled: true }
      become: true

    - when: leasehold_activation_code is defined
      delegate_to: localhost
      become: false
      run_once: true
      block:
        - name: Enroll the cluster
          ansible.builtin.command: >-
            leasehold cloud enroll --output json --profile {{ leasehold_profile | quote }} --wait 2m
            --url {{ leasehold_vendor_url | quote }} {{ leasehold_activation_code | quote }}
          no_log: true
          register: enroll
          changed_when: enroll.rc == 0 and (enroll.stdout | from_json).changed
      rescue:
        - name: Show the error without the activation code
          ansible.builtin.fail: { msg: "{{ enroll.stderr }}" }

    - ansible.builtin.import_tasks: tasks/ready.yml
