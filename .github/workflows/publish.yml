# Called by release.yml when the GitHub release exists. Each job can be run again after a failure.
name: Publish

on:
  workflow_call:
    inputs:
      plan:
        description: The release plan, which dist passes to every custom job.
        required: true
        type: string

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  VERSION: ${{ fromJson(inputs.plan).releases[0].app_version }}

jobs:
  pypi:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: distrib
      - run: pipx run twine upload --skip-existing ./*.whl
        env:
          TWINE_PASSWORD: ${{ secrets.PYPI_TOKEN }}

  npm:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: distrib
      - run: |
          registry=$(npm config get registry)
          npm config set "${registry#https:}:_authToken" "$NPM_TOKEN"
          # The launcher is last, because it depends on the others.
          for package in ./everlog-npm-*.tgz ./everlog-npm.tgz; do
            name=$(tar -xOf "$package" package/package.json | jq --raw-output .name)
            npm view "$name@$VERSION" version || npm publish --access public "$package"
          done
        env:
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}

  image:
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          name: distrib
          path: target/distrib
      - uses: docker/setup-buildx-action@v3
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - uses: docker/build-push-action@v6
        with:
          context: target/distrib
          file: scripts/packaging/Containerfile
          platforms: linux/amd64,linux/arm64
          tags: ghcr.io/${{ github.repository }}:${{ env.VERSION }},ghcr.io/${{ github.repository }}:latest
          push: true
      - run: docker run --rm "ghcr.io/$GITHUB_REPOSITORY:$VERSION" --version

  chart:
    needs: image
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v6
      - run: |
          helm package scripts/packaging/helm/everlog
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm push "everlog-$VERSION.tgz" "oci://ghcr.io/$GITHUB_REPOSITORY_OWNER/charts"
        env:
          TOKEN: ${{ github.token }}

  crates:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: |
          missing=()
          for crate in $(cargo metadata --no-deps --format-version 1 | jq -r '.packages[] | select(.publish != []).name'); do
            cargo info --registry crates-io "$crate@$VERSION" || missing+=("--package=$crate")
          done
          [ ${#missing[@]} = 0 ] || cargo publish --locked "${missing[@]}"
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  site:
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      contents: read
      id-token: write
      pages: write
    steps:
      - uses: actions/checkout@v6
      - run: cargo install --locked mdbook@0.5.2
      - run: mdbook build
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/book
      - uses: actions/deploy-pages@v4
