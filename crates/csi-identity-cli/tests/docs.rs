//! Tests that the READMEs and docs are current, and that their commands work in a shell.

mod figures;
mod links;
mod pages;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::Value;

use self::pages::{CodeBlock, code_blocks, manual_pages, read, readmes_of_crates, repository_root};
use crate::cli_process::{self, binary_path, free_port, isolated_command, temp_dir};

/// Runs commands from the docs with bash in `directory`, asserts that they succeed, and returns
/// their stdout. `/tmp/node` is replaced by a temporary directory, and port 9808 by a free port.
fn run_in_shell(commands: &str, directory: &Path) -> String {
    let node = temp_dir();
    let path = node.path().display().to_string();
    symlink(binary_path(), node.path().join("csi-identity")).unwrap();
    let commands = commands.replace("9808", &free_port().to_string()).replace("/tmp/node", &path);
    let mut shell = isolated_command("timeout");
    let builds = commands.contains("cargo");
    // An optimized build without a cache can take more than ten minutes.
    let limit = if builds { "30m" } else { "10m" };
    if builds {
        // A build needs the user's toolchain, registry and proxy, which many variables configure.
        let is_for_driver = |name: &str| {
            name.starts_with("CSI_")
                || ["NODE_ID", "NODE_NAME", "DATA_DIR", "TMPDIR"].contains(&name)
        };
        shell.envs(
            std::env::vars_os().filter(|(name, _)| !name.to_str().is_some_and(is_for_driver)),
        );
    }
    let output = shell
        .args(["--kill-after=1", limit, "bash", "-e", "-c"])
        .arg(format!("trap 'kill $(jobs -p) 2>/dev/null || :; wait' EXIT\n{commands}"))
        .env("PATH", format!("{path}:{}", std::env::var("PATH").unwrap()))
        .env("CARGO_INSTALL_ROOT", &path)
        // These settings shorten the build, and the speed of the binary does not matter here.
        .envs([("CARGO_PROFILE_DIST_CODEGEN_UNITS", "16"), ("CARGO_PROFILE_DIST_LTO", "off")])
        .current_dir(directory)
        .output()
        .unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_ne!(output.status.code(), Some(124), "timed out: {commands}\n{stdout}\n{stderr}");
    assert!(output.status.success(), "{commands}\n{stdout}\n{stderr}");
    stdout
}

#[test]
fn shell_examples_without_curl_print_what_the_docs_show() {
    run_examples(|commands| !commands.contains("curl"));
}

#[test]
#[ignore = "needs curl"]
fn shell_examples_with_curl_print_what_the_docs_show() {
    run_examples(|commands| commands.contains("curl"));
}

/// Runs those shell examples of the READMEs and docs that `is_selected` accepts, and compares their
/// output with the output that the page shows.
fn run_examples(is_selected: impl Fn(&str) -> bool) {
    let readmes = ["README.md", "README.zh-CN.md", "crates/csi-identity-cli/README.md"];
    // Pages in two languages share most examples.
    let mut examples = BTreeMap::new();
    for page in readmes.map(|name| repository_root().join(name)).into_iter().chain(manual_pages()) {
        let mut commands = None;
        for CodeBlock { language, text } in code_blocks(&page) {
            match &*language {
                "sh" if !text.contains("cargo") => {
                    examples.entry(text.clone()).or_insert(None);
                    commands = Some(text);
                }
                // A text block shows the output of the preceding commands.
                "text" => drop(examples.insert(commands.take().unwrap(), Some(text))),
                _ => {}
            }
        }
    }
    examples.retain(|commands, _| is_selected(commands));
    assert!(!examples.is_empty());
    let directory = temp_dir();
    for (commands, expected) in examples {
        let output = run_in_shell(&commands, directory.path());
        if let Some(expected) = expected {
            assert_eq!(output, expected, "{commands}");
        }
    }
}

#[test]
fn each_readme_quotes_the_real_output_of_the_demo() {
    let output = cli_process::run_cli("demo").stdout;
    for readme in ["README.md", "README.zh-CN.md"] {
        let blocks = code_blocks(&repository_root().join(readme));
        let quote = blocks.iter().find(|block| block.text.contains("GetPluginInfo")).unwrap();
        for part in quote.text.split("...") {
            assert!(output.contains(part), "{readme} has\n{part}\nbut the demo prints\n{output}");
        }
    }
}

// The tests of the crate csi-identity run the example itself.
#[test]
fn the_identity_tutorial_contains_an_unchanged_copy_of_the_example_driver_code() {
    let example =
        fs::read_to_string(repository_root().join("crates/csi-identity/examples/identity.rs"));
    let code = example.unwrap().split_once("\n\n").unwrap().1.to_owned();
    for page in ["docs/tutorials/identity-service.md", "docs/zh-CN/identity-service.md"] {
        assert!(
            code_blocks(&repository_root().join(page)).iter().any(|block| block.text == code),
            "{page}"
        );
    }
}

#[test]
fn the_example_driver_in_the_tutorial_has_at_most_120_lines_of_code() {
    let code = code_blocks(&repository_root().join("docs/tutorials/driver.md"))
        .into_iter()
        .filter(|block| block.language == "rust");
    let lines = code.map(|block| block.text).collect::<Vec<_>>().join("\n").lines().count();
    assert!((1..=120).contains(&lines), "{lines}");
}

// The code in a README is not compiled, so it must also appear on the crate's front page or in an
// example.
#[test]
fn readmes_of_crates_show_code_that_compiles() {
    let normalize = |text: &str| -> String {
        let lines = text.lines().map(|line| line.trim_start_matches("//!").trim());
        lines.filter(|line| !line.starts_with("# ")).collect()
    };
    for page in readmes_of_crates() {
        let sources = ["src/lib.rs", "examples/identity.rs"].map(|path| page.with_file_name(path));
        let source: String =
            sources.iter().filter_map(|path| fs::read_to_string(path).ok()).collect();
        for block in code_blocks(&page).iter().filter(|block| block.language == "rust") {
            let code = &block.text;
            assert!(normalize(&source).contains(&normalize(code)), "{page:?}:\n{code}");
        }
    }
}

#[test]
fn the_command_reference_names_each_command_and_config_key() {
    // The generated sections name every command anyway.
    let introduction = read("docs/reference/cli.md").split_once("\n## ").unwrap().0.to_owned();
    let page = introduction + &read("docs/reference/configuration.md");
    let mut names = cli_process::all_commands();
    let schema = cli_process::run_cli("config schema").json();
    collect_schema_keys(&schema, &mut names);
    for name in ["wait-registered", "config check", "vendor_version", "health_service"] {
        assert!(names.iter().any(|found| found == name), "{name} is not in {names:?}");
    }
    // The spans are the inline code of the page, such as `doctor [DRIVER]` and `socket.mode`.
    let spans: Vec<_> = page.split('`').skip(1).step_by(2).collect();
    names.retain(|name| {
        let is_command = |span: &str| format!("{span} ").starts_with(&format!("{name} "));
        !spans.iter().any(|span| is_command(span) || span.split('.').any(|key| key == name))
    });
    assert!(names.is_empty(), "cli.md and configuration.md lack {names:?}");
}

#[test]
fn the_docs_page_of_conformance_rules_equals_the_list_that_the_verify_command_prints() {
    let command = "verify --list --format markdown";
    let page =
        fs::read_to_string(repository_root().join("docs/reference/verify-rules.md")).unwrap();
    assert!(
        page == cli_process::run_cli(command).stdout,
        "run `cargo run -- {command}=docs/reference/verify-rules.md`"
    );
}

/// Adds all property names of a JSON Schema, at any depth, to `keys`.
fn collect_schema_keys(schema: &Value, keys: &mut Vec<String>) {
    match schema {
        Value::Object(object) => {
            let properties = object.get("properties").and_then(Value::as_object);
            keys.extend(properties.into_iter().flat_map(|properties| properties.keys().cloned()));
            object.values().for_each(|value| collect_schema_keys(value, keys));
        }
        Value::Array(list) => list.iter().for_each(|item| collect_schema_keys(item, keys)),
        _ => {}
    }
}

// Cargo refuses to build a workspace that lacks one of its members.
#[test]
fn the_docker_build_context_includes_all_workspace_members() {
    let manifest = read("Cargo.toml");
    let files = read(".dockerignore");
    let members = manifest.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    for member in members.split(", ") {
        let directory = member.trim_matches('"').trim_end_matches("/*");
        assert!(files.contains(&format!("\n!{directory}\n")), "{directory}");
    }
}

#[test]
#[ignore = "makes an optimised build"]
fn cargo_commands_of_the_readme_work() {
    for page in ["README.md", "docs/guides/install.md"] {
        let text = read(page);
        let commands = text.lines().filter_map(|line| line.strip_prefix("$ cargo "));
        // `cargo test` is skipped, because it would run these tests again. `CRATE@VERSION` is
        // skipped, because that version is published only after this test has passed.
        let can_run = |command: &&str| !command.starts_with("test") && !command.contains('@');
        let commands = Vec::from_iter(commands.filter(can_run));
        assert!(!commands.is_empty(), "{page}");
        for command in commands {
            run_in_shell(&format!("cargo {command}"), &repository_root());
        }
    }
}

#[test]
#[ignore = "compiles a driver outside the workspace"]
fn the_tutorial_works() {
    let directory = temp_dir();
    symlink(repository_root(), directory.path().join("csi-identity")).unwrap();
    run_in_shell("cargo new images", directory.path());
    let project = directory.path().join("images");
    let manifest = project.join("Cargo.toml");
    let mut code = String::new();
    // `interop` builds this driver too.
    let target = repository_root().join("target/interop/newcomer/target");
    let shared_build = format!("export CARGO_TARGET_DIR={target:?} CARGO_PROFILE_DEV_DEBUG=0");
    for CodeBlock { language, text } in
        code_blocks(&repository_root().join("docs/tutorials/driver.md"))
    {
        match &*language {
            "toml" => {
                let package = fs::read_to_string(&manifest).unwrap().replace("[dependencies]", "");
                fs::write(&manifest, package + &text).unwrap();
            }
            "rust" => code += &text,
            "sh" => {
                fs::write(project.join("src/main.rs"), &code).unwrap();
                run_in_shell(&format!("{shared_build}\n{text}"), &project);
            }
            _ => {}
        }
    }
}
