"""Runs the same pods on two clusters and reports the differences. The command line is tests/reference-node/compare.

images    builds the images of variants.yaml
variant   runs one variant
cluster   kubectl and a watch of the pods in one namespace
status    the states of a pod and its containers
observe   turns statuses, events and output into masked observations
report    compares the observations of both clusters
"""
