apiVersion: v2
name: oxetcd
description: An etcd-compatible cluster that repairs itself and backs up continuously
type: application
version: 0.2.0
appVersion: 3.7.5-oxetcd.0.2.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value, database]
annotations:
  licenses: Apache-2.0
