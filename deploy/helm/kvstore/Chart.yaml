apiVersion: v2
name: kvstore
description: Replicated key-value store and service registry that implements the etcd v3 API
type: application
version: 2.0.0
appVersion: "2.0.0"
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value store, service discovery]
