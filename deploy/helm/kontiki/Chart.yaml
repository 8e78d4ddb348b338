apiVersion: v2
name: kontiki
description: A partitioned, Raft-replicated key-value store
type: application
version: 0.1.14
appVersion: "0.1.14"
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value, raft]
