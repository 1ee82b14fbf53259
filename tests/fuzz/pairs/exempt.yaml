# Kinds that can be created but have no scene, each with the reason.
APIService: Its writer controls a whole API group; the fuzz target `aggregated` covers the backend's responses.
Binding: It is not stored, and the scheduler writes one for each pod that it places in a scene.
CertificateSigningRequest: It refers to no object; the fuzz target `signing_request` covers its content.
HelmChart: &helm Its writer is cluster-admin, and its Job needs an image from a registry.
HelmChartConfig: *helm
IngressRouteUDP: No route is compiled from it.
LocalSubjectAccessReview: &review It is not stored, and costs one authorization, as each request in the scene `roles` does.
PodCertificateRequest: Nodes write it, as in the scene `pod-certificates`; the fuzz target `signing_request` covers its content.
SelfSubjectAccessReview: *review
SubjectAccessReview: *review
SelfSubjectReview: It is not stored and has no input.
SelfSubjectRulesReview: It is not stored; the limit on its response has a trial in tests/stories/security/limits.
StorageVersionMigration: Only administrators write it, and its controller reads one page of 64 objects at a time.
TokenReview: It is not stored; the fuzz target `token` covers its content.
