# shellcheck shell=bash
# The part of tests/run for other runtimes than the built-in one.

part_runtimes() {
	install_packages crun runc runsc
	stories --test-threads=2 --ignored runtimes::
}
