# shellcheck shell=bash
# The parts of tests/run with the slow stories of CNI.

tools_for_flannel() {
	local folder
	folder=$(tests/support/flannel)
	PATH=$folder:$PATH
}

part_flannel() { install_packages containernetworking-plugins; tools_for_flannel; stories --ignored --nocapture cni::flannel::; }
part_cni-kills() { install_packages containernetworking-plugins; stories --ignored --nocapture cni::kills::; }
