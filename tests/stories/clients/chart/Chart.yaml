apiVersion: v2
name: shop
version: 1.0.0
# Only a version without a pre-release suffix satisfies this.
kubeVersion: ">=1.0.0"
