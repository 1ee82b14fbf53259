- collection: /apis/apps/v1/namespaces/default/deployments
  object:
    metadata: {name: web}
    spec: &spec
      selector: &selector {matchLabels: {app: web}}
      template: &template
        metadata: {labels: {app: web}}
        spec: {nodeSelector: {node-role.kubernetes.io/master: ""}, containers: [{name: c, image: "web:1", ports: [{containerPort: 80}]}]}
  create:
    - metadata: {name: web.example}
    - spec: {strategy: {type: Odd}, template: {metadata: {annotations: {"": x}}}}
    - spec: {template: {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/c: unconfined}}, spec: {terminationGracePeriodSeconds: -1}}}
  update:
    - metadata: {labels: {a: b}}
    - metadata: {annotations: {a: b}}
    - spec: {selector: {matchExpressions: [{key: app, operator: Exists}]}}
  steps:
    - ["merge /status?fieldManager=controller", {metadata: {labels: {a: b}, annotations: {a: b}}, status: {replicas: 1}}]
    - ["apply /scale?fieldManager=scaler&force=true", {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: web}, spec: {replicas: 3}}]
    - ["apply ?fieldManager=gitops", {apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 1}}]

- collection: /apis/apps/v1/namespaces/default/daemonsets
  object: {metadata: {name: agent}, spec: *spec}
  update:
    - spec: {minReadySeconds: 1}
    - spec: {template: {spec: {hostNetwork: true}}}
    - spec: {updateStrategy: {type: Odd}}

- collection: /apis/apps/v1/namespaces/default/statefulsets
  object:
    metadata: {name: db}
    spec:
      selector: *selector
      template: *template
      volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 500m}}}}]
  create:
    - spec: {template: {spec: {volumes: [{name: v, secret: {}}]}}}
  update:
    - spec: {revisionHistoryLimit: -1}
    - spec: {serviceName: other}

- collection: /apis/batch/v1/namespaces/default/jobs
  object:
    metadata: {name: once}
    spec:
      manualSelector: true
      selector: *selector
      template: {metadata: {labels: {app: web}}, spec: {restartPolicy: Never, containers: [{name: c, image: "job:1"}]}}
  create:
    - spec: {manualSelector: null, selector: null}
    - spec: {completionMode: Indexed, completions: 100001, parallelism: 10001}
  update:
    - spec: {template: {spec: {hostPID: true}}}

- collection: /apis/apps/v1/namespaces/default/controllerrevisions
  object: {metadata: {name: first}, data: {a: b}, revision: 1}
  create: [{data: null, revision: -1}]
  update: [{data: {a: c}}]

- collection: /apis/policy/v1/namespaces/default/poddisruptionbudgets
  object: {metadata: {name: web}, spec: {minAvailable: 1, selector: *selector}}
  create: [spec: {maxUnavailable: 10%}]

- collection: /apis/apps/v1/namespaces/default/statefulsets
  object: {metadata: {name: scaled}, spec: *spec}
  create: [spec: {updateStrategy: {rollingUpdate: {maxUnavailable: 2}}}]
  steps:
    - ["merge ?fieldManager=editor", {spec: {replicas: 3, minReadySeconds: 1}}]
    - ["merge /scale?fieldManager=scaler", {spec: {replicas: 3}}]
    - ["apply ?fieldManager=gitops", {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: scaled}, spec: {replicas: 1}}]

- collection: /apis/batch/v1/namespaces/default/jobs
  object: {metadata: {name: orphans}, spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: "job:1"}]}}}}
  steps: [[DELETE, {}]]

- collection: /apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers
  object: {metadata: {name: new}, spec: {maxReplicas: 3, scaleTargetRef: &target {apiVersion: apps/v1, kind: Deployment, name: web}}}
  create: [spec: {behavior: {scaleUp: {policies: []}}}]

- collection: /apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers
  object:
    metadata:
      name: old
      annotations:
        autoscaling.alpha.kubernetes.io/metrics: >-
          [{"type": "Pods", "pods": {"metricName": "load", "targetAverageValue": "0.5"}},
          {"type": "Resource", "resource": {"name": "memory", "targetAverageUtilization": 50}},
          {"type": "External", "external": {"metricName": "queue", "metricSelector": {"matchLabels": {"a": "b"}}, "targetValue": "9"}},
          {"type": "Object", "object": {"target": {"kind": "Service", "name": "web"}, "metricName": "hits", "targetValue": "2k"}}]
        autoscaling.alpha.kubernetes.io/behavior: '{"scaleDown": {"Policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]}}'
    spec: {maxReplicas: 3, targetCPUUtilizationPercentage: 70, scaleTargetRef: *target}
  update: [metadata: {annotations: {autoscaling.alpha.kubernetes.io/metrics: odd, autoscaling.alpha.kubernetes.io/behavior: "[]"}}]
  steps:
    - [merge /status, {status: {currentCPUUtilizationPercentage: 20}}]
    - ["merge ?fieldManager=exported", {metadata: {annotations: {autoscaling.alpha.kubernetes.io/conditions: '[{"type": "AbleToScale", "status": "True"}]'}}}]

- collection: /apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers
  object:
    metadata: {name: zero}
    spec: {minReplicas: 0, maxReplicas: 3, scaleTargetRef: *target, metrics: [{type: External, external: {metric: {name: queue}, target: {type: Value, value: "1"}}}]}
  create: [spec: {metrics: null}, spec: {minReplicas: -1, maxReplicas: 0}]
  update: [spec: {maxReplicas: 4}, metadata: {labels: {a: b}}]
  steps:
    - [merge /status, {status: {conditions: [{type: ScaledToZero, status: "True", observedGeneration: -1}]}}]
    - [merge /status, {status: {conditions: [{type: ScaledToZero, status: "True", observedGeneration: 1}]}}]

- collection: /apis/batch/v1/namespaces/default/jobs
  object:
    metadata: {name: suspended}
    spec:
      suspend: true
      manualSelector: true
      selector: *selector
      template: {metadata: {labels: {app: web}}, spec: {restartPolicy: Never, containers: [{name: c, image: "job:1"}]}}
  create:
    - spec: {scheduling: {schedulingPolicy: {basic: {}}}}
    - spec: {template: {spec: {volumes: [{name: v, image: {}}]}}}
  update:
    - spec: {template: {spec: {containers: [{name: c, image: "job:2"}]}}}
  steps:
    - [merge /status, {status: {startTime: "2026-01-01T00:00:00Z", conditions: [{type: Suspended, status: "True"}]}}]
    - [strategic, {spec: {template: {spec: {nodeSelector: {a: b}, containers: [{name: c, resources: {limits: {cpu: "1"}}}]}}}}]
