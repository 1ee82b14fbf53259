name: rust
description: Installs the compiler of .ci/rust-version for the rest of a job in a container.

inputs:
  arch:
    description: The architecture to build for (amd64, arm64 or armv7)
    default: amd64

runs:
  using: composite
  steps:
    - shell: bash
      env:
        ARCH: ${{ inputs.arch }}
      run: |
        # The checkout belongs to the runner's user, and the container runs as root.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        . tests/support/install.sh
        . tests/cross/architectures.sh
        select_architecture "$ARCH"
        version=$(cat .ci/rust-version)
        curl -sSf https://sh.rustup.rs | sh -s -- -y --no-modify-path --default-toolchain none
        echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
        "$HOME/.cargo/bin/rustup" toolchain install "$version" --no-self-update --profile minimal --component clippy,rustfmt --target "$target"
        echo "RUSTUP_TOOLCHAIN=$version" >>"$GITHUB_ENV"
