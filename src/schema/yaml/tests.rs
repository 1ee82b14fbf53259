//! Right values are those of `sigs.k8s.io/yaml` v1.6.0.
