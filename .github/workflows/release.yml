# Publishes a release for a tag such as v0.2.0. The secret RELEASE_KEY is the private signing key (CONTRIBUTING.md).
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  notes:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Take the release's section from CHANGELOG.md
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { found = $2 == version; next } found' CHANGELOG.md >notes.md
          grep -q . notes.md || { echo "CHANGELOG.md has no section '## ${GITHUB_REF_NAME#v}'"; exit 1; }
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  test:
    needs: notes
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: sudo --preserve-env=HOME,CI env "PATH=$PATH" tests/run advisories
      - run: sudo --preserve-env=HOME,CI env "PATH=$PATH" tests/run

  # Build scripts of dependencies run here, so this job has no access to the key.
  build:
    needs: notes
    runs-on: ubuntu-24.04
    container: rust:1.95-bookworm
    strategy:
      matrix:
        arch: [amd64, arm64, armv7]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/releasing/build ${{ matrix.arch }} target/binaries
      - uses: actions/upload-artifact@v4
        with:
          name: binary-${{ matrix.arch }}
          path: target/binaries

  package:
    needs: [test, build]
    runs-on: ubuntu-24.04
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - uses: actions/download-artifact@v5
        with:
          pattern: binary-*
          merge-multiple: true
          path: target/binaries
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && .ci/releasing/tools
      - name: Package and sign
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          key=$(mktemp)
          trap 'rm -f "$key"' EXIT
          printenv RELEASE_KEY >"$key"
          unset RELEASE_KEY
          .ci/release "${GITHUB_REF_NAME#v}" --key "$key" --binaries target/binaries --output target/publish \
            --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/v{version}"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/publish
          compression-level: 0

  publish:
    needs: package
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          pattern: "{release,notes}"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes/notes.md \
            --prerelease=${{ contains(github.ref_name, '-') }} release/*
