apiVersion: v2
name: atoll
description: A shard coordinator for vector search on PostgreSQL
type: application
version: 0.1.0
kubeVersion: ">=1.27.0-0"
