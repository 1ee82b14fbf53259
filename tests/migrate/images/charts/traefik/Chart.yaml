apiVersion: v2
name: traefik
version: 38.0.201+up38.0.2
description: The objects of the chart in k3s, with their names and default settings
