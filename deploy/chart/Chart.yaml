apiVersion: v2
name: perdure
description: A durable execution server that runs as a cluster of three or more nodes
type: application
version: 0.14.0
appVersion: 0.14.0
