# `tests/run all`, divided among several jobs because one may take only six hours.
name: weekly

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5]
    uses: ./.github/workflows/suite.yml
    with:
      name: all-${{ matrix.shard }}
      command: tests/run --list all | split --number=r/${{ matrix.shard }}/${{ strategy.job-total }} | xargs tests/run
      minutes: 330
