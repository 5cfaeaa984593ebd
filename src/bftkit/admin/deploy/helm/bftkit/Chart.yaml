apiVersion: v2
name: bftkit
description: A bftkit cluster with its observers, gateway, backups and alerts
type: application
version: 0.4.0
kubeVersion: ">=1.27.0-0"
