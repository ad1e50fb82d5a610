apiVersion: v2
name: kvstore
description: A distributed KV-cache store for LLM inference
type: application
version: 0.6.0
appVersion: 0.6.0
# A probe's own terminationGracePeriodSeconds is on by default from 1.25.
kubeVersion: ">=1.25.0-0"
