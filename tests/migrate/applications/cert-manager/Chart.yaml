apiVersion: v2
name: cert-manager
version: 1.0.0
description: The least that ../../programs/cert-manager needs to issue self-signed certificates
