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
    timeout-minutes: 5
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
    uses: ./.github/workflows/suite.yml
    with:
      name: ci
      command: tests/run advisories && tests/run

  # Build scripts of dependencies run here, so this job has no access to the key. Neither it nor `package` restores a cache:
  # what is signed must not depend on the output of other runs.
  build:
    needs: notes
    runs-on: ubuntu-24.04
    container: python:3.15-bookworm
    timeout-minutes: 180
    strategy:
      matrix:
        arch: [amd64, arm64, armv7]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
        with:
          arch: ${{ matrix.arch }}
      - run: .ci/releasing/build ${{ matrix.arch }} target/binaries
      - uses: actions/upload-artifact@v4
        with:
          name: binary-${{ matrix.arch }}
          path: target/binaries

  package:
    needs: [test, build]
    runs-on: ubuntu-24.04
    container: python:3.15-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/download-artifact@v5
        with:
          pattern: binary-*
          merge-multiple: true
          path: target/binaries
      - run: .ci/releasing/tools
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

  example-amd64:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: release
      - run: sudo env "INSTALL_CORACLE_URL=$PWD/release" sh release/install.sh --quickstart

  example-arm:
    needs: package
    runs-on: ubuntu-24.04
    container: buildpack-deps:bookworm
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        machine: [arm64-4k, arm64-16k, armv7]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: target/publish
      - run: tests/cross/boot target/publish ${{ matrix.machine }}

  publish:
    needs: [example-amd64, example-arm]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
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
