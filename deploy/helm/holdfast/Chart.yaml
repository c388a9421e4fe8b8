apiVersion: v2
name: holdfast
description: Locks, leader election and replicated configuration for etcd clients
version: 0.10.0
appVersion: 0.10.0
# minReadySeconds of a StatefulSet.
kubeVersion: ">=1.25.0-0"
