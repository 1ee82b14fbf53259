# shellcheck shell=bash
# The parts of tests/run with the slow stories of CNI.

tools_for_flannel() {
	local folder
	install_packages containernetworking-plugins
	folder=$(tests/support/flannel)
	PATH=$folder:$PATH
}

part_flannel() { stories --ignored --nocapture cni::flannel::; }
short_flannel() { part_flannel; }
tools_for_cni-kills() { install_packages containernetworking-plugins; }
part_cni-kills() { stories --ignored --nocapture cni::kills::; }
short_cni-kills() { CNI_ROUNDS=5 part_cni-kills; }
