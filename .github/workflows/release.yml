# Builds and tests the packages on x86-64 and ARM. For a tag such as v0.1.0, the workflow attaches
# them to a draft release, which a maintainer publishes manually. It uploads nothing to PyPI.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # Binaries that are built on the runner itself would need a newer glibc than Debian 12 has.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" clients/python/pyproject.toml
          grep -Fx "  \"version\": \"${GITHUB_REF_NAME#v}\"," clients/typescript/package.json
      - name: Install the prerequisites
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends dpkg-dev python3-pip
      - run: deploy/package/build
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages
          if-no-files-found: error

  test:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: deploy/test/packages

  draft:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: artifacts
      # Both architectures have a SHA256SUMS file and the client's wheel.
      - name: Merge the packages
        run: |
          mkdir release
          for directory in artifacts/*; do
            (cd "$directory" && sha256sum --check SHA256SUMS)
            cp "$directory"/atoll* release/
          done
          cd release
          sha256sum atoll* >SHA256SUMS
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." release/*
