apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  # The API server refuses a key with a space, which makes the revision fail.
  {{ .Values.key | default "text" }}: {{ list .Chart.Version .Values.a .Values.b .Values.c | compact | join " " | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: chart-{{ .Release.Name }}
{{- if .Values.hangs }}
---
apiVersion: v1
kind: Pod
metadata: {name: hook, annotations: {helm.sh/hook: pre-upgrade}}
spec:
  containers: [{name: absent, image: absent, imagePullPolicy: Never}]
{{- end }}
