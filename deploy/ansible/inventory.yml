# Copy this file, and keep the copy's folder safe, because the cluster's secrets go there.
# The control machine needs `leasehold`, and must reach ports 7401 and 7403 of each host.
leasehold:
  vars:
    # These three are on the control machine. The package is a .deb or an .rpm.
    leasehold_package: "{{ inventory_dir }}/leasehold.deb"
    leasehold_vendor_key: "{{ inventory_dir }}/vendor.public.pem"
    # `leasehold setup` writes this folder. To configure a node, edit nodes/HOST/node.toml there, and run patch.yml.
    # To patch a cluster that has no such folder, write "".
    leasehold_folder: "{{ inventory_dir }}/cluster"
    leasehold_vendor_url: https://licenses.vendor.example
    leasehold_profile: production
    # How long patch.yml waits until a node can stop.
    leasehold_wait: 5m
  # Engines and the other nodes use these names. For a node that only votes, write `site: "central,witness"`.
  hosts:
    a.example: { site: east }
    b.example: { site: west }
    c.example: { site: central }
