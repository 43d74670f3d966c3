apiVersion: v2
name: larder
description: A clustered in-memory cache that any Redis client can use, with automatic failover
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
keywords: [cache, redis, valkey]
