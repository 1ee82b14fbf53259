# Runs tests for the other workflows.
name: suite

on:
  workflow_call:
    inputs:
      name:
        description: Names the cache of tools and the uploaded logs
        type: string
        required: true
      command:
        type: string
        required: true
      minutes:
        description: Timeout of the command, at most 330
        type: number
        default: 90

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  run:
    runs-on: ubuntu-24.04
    # Below GitHub's limit of six hours. The command times out first, so that its logs are uploaded.
    timeout-minutes: 355
    # The suites install Debian 12's packages, and create namespaces, cgroups and loop devices.
    container:
      image: python:3.15-bookworm
      options: --privileged --cgroupns=host --init
      volumes:
        - /dev:/dev
        - /lib/modules:/lib/modules:ro
        # Data directories hold the upper layers of overlays, which cannot be on the container's own overlay.
        - tmp:/tmp
        - var-tmp:/var/tmp
    steps:
      - uses: actions/checkout@v5
        timeout-minutes: 10
        with:
          persist-credentials: false
          # `previous-release` builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/rust
        timeout-minutes: 10
      - uses: actions/setup-go@v6
        timeout-minutes: 10
        with:
          go-version: "1.27"
          check-latest: true
          cache: false
      - uses: actions/setup-node@v5
        timeout-minutes: 10
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        timeout-minutes: 10
        with:
          distribution: temurin
          java-version: 25
      - name: Install Maven
        timeout-minutes: 10
        env:
          VERSION: 3.10.3
        run: |
          curl -sSf "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz" | tar -xz -C /opt
          echo "/opt/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
      - uses: mamba-org/setup-micromamba@v2
        timeout-minutes: 10
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        timeout-minutes: 15
        with:
          shared-key: tests
          save-if: ${{ inputs.name == 'ci' && github.ref == 'refs/heads/main' }}
      # A cache is never updated, so each run saves its own. It also records which slow parts are still due.
      - uses: actions/cache@v4
        timeout-minutes: 15
        with:
          path: |
            ~/.cache/coracle-tools
            ~/.cache/conformance
            ~/.cache/reference-node
          key: tools-${{ inputs.name }}-${{ github.run_id }}
          restore-keys: tools-${{ inputs.name }}-
      - run: ${{ inputs.command }}
        timeout-minutes: ${{ inputs.minutes }}
        env:
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        timeout-minutes: 10
        with:
          name: logs-${{ inputs.name }}-${{ github.run_attempt }}
          path: |
            /tmp/coracle-tests.*/*.log
            /tmp/coracle-tests.*/*-results
            target/comparisons
          if-no-files-found: ignore
          retention-days: 14
