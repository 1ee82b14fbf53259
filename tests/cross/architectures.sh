# shellcheck shell=bash disable=SC2034
# The names of an architecture. Source this file after tests/support/install.sh.

cross=$(realpath -m "${CROSS_DIR:-${tools:?}/cross}")

# Sets `target` (Rust), `triplet` (GNU) and `debian`.
select_architecture() {
	case $1 in
	amd64) target=x86_64-unknown-linux-gnu triplet=x86_64-linux-gnu debian=amd64 ;;
	arm64) target=aarch64-unknown-linux-gnu triplet=aarch64-linux-gnu debian=arm64 ;;
	armv7) target=armv7-unknown-linux-gnueabihf triplet=arm-linux-gnueabihf debian=armhf ;;
	*) fail "unknown architecture '$1'; the architectures are: arm64 armv7 amd64" ;;
	esac
}
