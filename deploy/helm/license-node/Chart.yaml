apiVersion: v2
name: license-node
description: The vendor's server for Leasehold clusters
type: application
kubeVersion: ">=1.28.0-0"
# deploy/helm/package replaces both by the workspace's version.
version: 0.0.0
appVersion: local
annotations:
  artifacthub.io/license: Apache-2.0
