version: 2
updates:
  # What users run: each week
  - package-ecosystem: cargo
    directory: /
    schedule: {interval: weekly}
    # Malicious versions are usually removed within days. Security updates do not wait.
    cooldown: {default-days: 7}
    groups:
      crates: {patterns: ["*"], update-types: [minor, patch]}

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/*]
    schedule: {interval: weekly}
    cooldown: {default-days: 7}
    groups:
      actions: {patterns: ["*"]}

  - package-ecosystem: docker
    directory: /deploy
    schedule: {interval: weekly}
    groups:
      base-images: {patterns: ["*"]}
    ignore:
      # This version has to be the rust-version of Cargo.toml.
      - dependency-name: rust
        update-types: ["version-update:semver-major", "version-update:semver-minor"]

  # What only the tests run: each month
  - package-ecosystem: gomod
    # The modules in programs/kubelet and programs/plugins are old on purpose.
    # Those in programs/node-sidecars keep the dependency versions that upstream pins.
    directories: [/interop, /interop/programs/add-ons, /interop/programs/go, /interop/programs/translation]
    schedule: {interval: monthly}
    groups:
      go: {patterns: ["*"]}

  - package-ecosystem: pip
    directories: [/interop, /interop/programs/python]
    schedule: {interval: monthly}
    groups:
      python: {patterns: ["*"]}

  - package-ecosystem: npm
    directory: /interop/programs/node
    schedule: {interval: monthly}
    groups:
      node: {patterns: ["*"]}

  - package-ecosystem: maven
    directory: /interop/programs/java
    schedule: {interval: monthly}
    groups:
      java: {patterns: ["*"]}
