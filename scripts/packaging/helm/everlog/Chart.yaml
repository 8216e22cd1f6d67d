apiVersion: v2
name: everlog
description: A durable execution server that is compatible with Temporal and needs no database
type: application
version: 0.1.0
appVersion: 0.1.0
home: https://github.com/everlog-dev/everlog
