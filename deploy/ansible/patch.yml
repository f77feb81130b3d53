# Gives one node after the other its package and settings, and restarts it when no caller would suffer. It stops at
# the first failure. For a rollback, name the former package. With an empty `leasehold_folder`, it changes no setting.
#
#   ansible-playbook -i inventory.yml patch.yml
- name: Patch Leasehold
  hosts: leasehold
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    node_name: "{{ ((config.stdout | from_json).settings | selectattr('key', 'eq', 'name') | first).value | trim('\"') }}"
  tasks:
    - when: leasehold_folder | length > 0
      block:
        - ansible.builtin.import_tasks: tasks/same-cluster.yml

        # This asks the nodes, and refuses an older copy.
        - name: Bring the folder up to date
          ansible.builtin.command: leasehold setup --output json --out {{ leasehold_folder | quote }}
          delegate_to: localhost
          become: false
          register: setup
          changed_when: setup.rc == 0 and (setup.stdout | from_json).changed

    - ansible.builtin.import_tasks: tasks/files.yml

    - name: Ask for the node's name, and whether it can start
      ansible.builtin.command: leasehold config check /etc/leasehold/node.toml --output json
      become: true
      check_mode: false
      changed_when: false
      register: config

    - name: Wait until the node can stop
      ansible.builtin.command: >-
        leasehold failover what-if --profile {{ leasehold_profile | quote }}
        --node {{ node_name | quote }} --wait {{ leasehold_wait | quote }}
      delegate_to: localhost
      become: false
      changed_when: false

    # Your own patches and a reboot belong here, behind the gate.
    - name: Restart the node
      ansible.builtin.systemd_service: { name: leasehold, state: restarted }
      become: true

    - ansible.builtin.import_tasks: tasks/ready.yml
      when: leasehold_folder | length > 0

    - name: Wait until the node has a lease
      ansible.builtin.command: leasehold node list --profile {{ leasehold_profile | quote }} --output json
      delegate_to: localhost
      become: false
      changed_when: false
      when: leasehold_folder | length == 0 and not ansible_check_mode
      register: nodes
      until: nodes.rc == 0 and (nodes.stdout | from_json).nodes | selectattr("name", "eq", node_name) | selectattr("lease", "eq", "live") | length > 0
      retries: 150
      delay: 2
