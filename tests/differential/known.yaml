# The differences that a run accepts. docs/compatibility.md describes those that do not come from the installation.
# `class`, `kind`, `request`, `upstream` and `ours` are regular expressions for the whole text that `--log` writes under that name.
# Only `class` is required. An entry need not match in every run, because some differences depend on timing.

# Discovery and OpenAPI
- reason: &built-in "Discovery: metrics.k8s.io and admissionregistration.k8s.io/v1beta1 are built in."
  class: (groups\[\] extra|(groups\[\]\.|items\[\]\.)?versions\[\] length differs|items\[\] length differs)
  kind: (aggregated )?discovery
  ours: &groups .*(metrics\.k8s\.io|v1beta1).*
- {reason: *built-in, class: v3 documents extra|v2 (path|schema) extra|APIService extra on an empty cluster, ours: *groups}
- {reason: *built-in, class: v2 schema extra, ours: 'io\.k8s\.metrics\..*'}
- {reason: *built-in, class: code 404.* → 200, kind: '/apis/metrics\.k8s\.io/.*'}
- {reason: *built-in, class: "kubectl (api-resources|api-versions|top nodes|get clusterrole admin).*: output differs"}
- reason: "Discovery: responseKind is complete."
  class: .*\.responseKind\.(group|version) differs
  upstream: ""
- reason: "Discovery: a storage version hash names the version in the store."
  class: resources\[\]\.storageVersionHash differs
- reason: "OpenAPI: v3 has documents for group versions only."
  class: v3 documents missing
  upstream: '(?!.*"apis?/([^"/]+/)?v\d).*'
- reason: "OpenAPI: there are no paths for issuer discovery."
  class: v2 path missing
  upstream: /(\.well-known/openid-configuration|openid/v1/jwks)/
- reason: "Presentation: the notation of extensions in OpenAPI differs."
  class: v[23] schema … \.(group|version|x-kubernetes-group-version-kind\[\] length) differs
  request: .*meta\.v1\.(DeleteOptions|WatchEvent)\.x-kubernetes-group-version-kind.*

# The objects of a new cluster
- reason: &new "A new cluster: controllers run in the server's process, and agents have roles."
  class: ServiceAccount missing on an empty cluster
  upstream: '\[("kube-system [^"]+"(, )?)+\]'
- {reason: *new, class: ConfigMap missing on an empty cluster, upstream: '\["kube-system [a-z-]+-token-tracking"\]'}
- {reason: *new, class: '(Cluster)?Role(Binding)? extra on an empty cluster', ours: '\[("(kube-system )?(system:|coracle)[^"]+"(, )?)+\]'}
- {reason: *new, class: 'ClusterRole\.rules\[\]', request: ".* system:(controller:.*|kube-controller-manager|kube-scheduler)"}
- {reason: *built-in, class: 'ClusterRole\.rules\[\]', request: ".* (admin|edit|view)", ours: *groups}
- reason: "A new cluster: kube-system records Coracle's defaults."
  class: Namespace\.(managedFields|metadata\.annotations)
  ours: .*coracle\.io/.*
- reason: "A new cluster: the API's EndpointSlice names each server, so that agents can verify it."
  class: EndpointSlice\.(managedFields|metadata\.annotations)
  request: .* default kubernetes
  ours: .*coracle\.io/servers.*
- reason: Each server has its own authorities and names for aggregated APIs.
  class: ConfigMap\.(managedFields|data\.(client-ca-file|requestheader-(allowed-names|client-ca-file|uid-headers)))
  request: .* kube-system extension-apiserver-authentication

# Managed fields and the work of controllers
- reason: "Managed fields: the controllers are different ones."
  class: (ClusterRole|Service|ServiceCIDR|endpointslices)\.managedFields
- reason: "IPAddresses of Services are written in the transaction of their Service."
  class: IPAddress\.(managedFields|spec\.parentRef\.group)
- reason: Endpoints have no last-change-trigger-time annotation.
  class: .*(last-change-trigger-time.*|metadata\.annotations missing)
  kind: "[Ee]ndpoints"
- reason: Events of the scheduler are core events without an instance.
  class: rows\[\].*
  kind: /api/v1/namespaces/NS/events
- reason: &timing Controllers lack upstream's rate limit, so their writes can appear sooner or later.
  class: "kubectl describe (pod p|deployment web|hpa web|job once): output differs"
- {reason: *timing, class: code 40(3|4) .* → 40(3|4) .*, kind: /api/v1/namespaces/short/configmaps}
- reason: *timing
  class: metadata\.finalizers (extra|missing)
  kind: PersistentVolumeClaim
- reason: "ValidatingAdmissionPolicy: the response to the write already has the status."
  class: status\.(observedGeneration|typeChecking) extra
  kind: ValidatingAdmissionPolicy
- reason: "A new CustomResourceDefinition: its conditions are an empty list."
  class: status\.conditions (extra|differs)
  kind: CustomResourceDefinition|.*/customresourcedefinitions.*
  ours: '\[\]'

# Other responses
- reason: &program It is a different program.
  class: paths\[\] differs|text differs|items\[\]\.(metadata\.name|conditions\[\]\.\w+) (differs|missing)|items\[\] length differs
  kind: /|/livez|/readyz|/api/v1/componentstatuses
  request: GET (/|/(live|ready)z\?verbose|/api/v1/componentstatuses)
- {reason: *program, class: (text|(flags|paths)\S*) (differs|missing|extra), kind: /statusz|/flagz}
- {reason: *program, class: "kubectl (version|get componentstatuses): output differs"}
- reason: Old resource versions may expire sooner.
  class: code 200 → 410 .*|events missing|(type|object) extra
  request: GET \S+[?&]resourceVersion=1\b.*
- reason: "Reviews: rules are in a different order."
  class: status\.(nonR|r)esourceRules\[\].*
  kind: .*/selfsubjectrulesreviews
- reason: &wording "Wording of some errors: they quote Go's internals; the status code is the same."
  class: "(message:|cause) .*"
  upstream: '.*(Key: /registry/|in scheme "pkg/).*'
- {reason: *wording, class: causes in another order}
- reason: &causes "Wording of errors: both refuse the object, but with a different number of causes."
  class: 'cause spec\.template\.spec\.containers\[\]\.volumeMounts\[\]\.name: Not found: .* → none'
  kind: StatefulSet
  request: PUT \S+ \(spec\.volumeClaimTemplates.*
- reason: *causes
  class: 'cause extra metadata\.labels: Invalid value: .*'
  kind: Job
  request: POST \S+ \(metadata\.name bad value\).*
- reason: The notation of a byte that is not UTF-8 depends on the version of Go that has compiled upstream.
  class: "message: .*invalid character .*"
  upstream: .*invalid character '\\x[89a-f][0-9a-f]' .*
  ours: .*invalid character '\\u00[89a-f][0-9a-f]' .*
