# Publishes the manual to the branch gh-pages. To serve it, choose that branch in the repository's settings for Pages.
name: Book
on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

# Runs take turns, so that a slow run cannot overwrite a newer site.
concurrency: book

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - run: scripts/runner rust
      - run: .ci/install book
      - run: scripts/book/run
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with: {name: book, path: target/book/site, if-no-files-found: error}

  # This job compiles nothing, so no build script of a dependency can use its permission.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions: {contents: write}
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with: {name: book}
      - run: |
          touch .nojekyll
          git init --quiet --initial-branch gh-pages
          git add --all
          git -c user.name=github-actions -c user.email=github-actions@users.noreply.github.com \
            commit --quiet --message "Build the manual of $GITHUB_SHA"
          gh auth setup-git
          git push --force "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" gh-pages
        env:
          GH_TOKEN: ${{ github.token }}
