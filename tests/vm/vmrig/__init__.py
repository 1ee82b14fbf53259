"""Disposable Debian virtual machines in QEMU. The command line is tests/vm/rig.

settings  folders and environment variables
host      errors, commands and locks on the test host
image     the base image that all machines share
machine   one machine: its saved settings, process and QEMU monitor
network   bridges, taps and partitions in a network namespace
qemu      creating, starting and removing machines
agent     the protocol that runs commands in a guest (its other end is guest/agent)
guest     waiting for a boot, rebooting and shutting down
"""
