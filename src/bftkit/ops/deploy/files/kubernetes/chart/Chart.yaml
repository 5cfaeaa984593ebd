apiVersion: v2
name: bftkit
description: The nodes of one bftkit chain, in a namespace of their own
version: 1.0.0
kubeVersion: ">=1.29.0-0"
