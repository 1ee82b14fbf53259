"""Runs the same pods on two clusters and reports the differences. The command line is tests/reference-node/compare.

images    builds the images of variants.yaml
session   runs all variants on one cluster
variant   runs one variant
tree      runs the pods of the cgroup tree, and reads their cgroups
cluster   kubectl and a watch of the pods in one namespace
status    the states of a pod and its containers
observe   turns statuses, events and output into masked observations
report    compares the observations of both clusters
known     the differences that do not fail a comparison
"""
