apiVersion: v2
name: atoll
description: One site of an Atoll cluster
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.31.0-0"
