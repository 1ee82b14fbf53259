apiVersion: v2
name: traefik-crd
version: 38.0.201+up38.0.2
description: The kinds that Traefik watches, without their schemas
