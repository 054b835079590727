//! Tests that the READMEs repeat the figures of the pages that hold the measurements.

use super::pages::read;

const READMES: [&str; 2] = ["README.md", "README.zh-CN.md"];

#[test]
fn the_table_of_figures_in_each_readme_equals_the_benchmarks() {
    let benchmarks = read("docs/reference/benchmarks.md");
    // For each row of the README: the start of the benchmark's row, our column, upstream's column
    let sources = [
        ("10,000 | `VmRSS`", 3, 2),
        ("10,000 | `VmRSS`", 4, 2),
        ("idle memory, `VmRSS`", 2, 1),
        ("time until 100 concurrent PVCs are attached", 2, 1),
    ];
    let expected = sources.map(|(start, ours, upstream)| {
        let rows = table_rows(&benchmarks, start);
        assert_eq!(rows.len(), 1, "{start}");
        vec![rows[0][ours], rows[0][upstream]]
    });
    for readme in READMES {
        let text = read(readme);
        let rows = table_rows(&text, "");
        let figures = Vec::from_iter(rows.iter().skip(1).map(|cells| &cells[1..]));
        assert_eq!(figures, expected, "{readme}");
    }
}

#[test]
fn the_cost_of_a_loop_device_in_the_drivers_readme_equals_the_benchmarks() {
    let benchmarks = read("docs/reference/benchmarks.md");
    let readme = read("crates/csi-driver-loop/README.md");
    for pattern in ["random reads", "random writes"] {
        let ratio = table_rows(&benchmarks, pattern)[0][3];
        let expected = format!(" {ratio} for {pattern}");
        assert!(readme.contains(&expected), "expected {expected:?}");
    }
}

#[test]
fn the_numbers_of_kubernetes_tests_in_each_readme_equal_the_compatibility_page() {
    let page = read("docs/reference/compatibility.md");
    let rows = table_rows(&page, "");
    let passed_rows = rows.iter().filter(|cells| cells.last() == Some(&"pass"));
    let sidecar_tests: u32 = passed_rows.map(|cells| numbers(cells[1])[0]).sum();
    let storage_tests = [" passed", " failed:"].map(|word| numbers(line_with(&page, word))[0]);
    for readme in READMES {
        let figures = numbers(line_with(&read(readme), "compatibility.md"));
        assert_eq!(figures, [sidecar_tests, storage_tests[0], storage_tests[1]], "{readme}");
    }
}

/// Returns the cells of each table row that begins with `start`.
fn table_rows<'a>(page: &'a str, start: &str) -> Vec<Vec<&'a str>> {
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    rows.filter(|row| row.starts_with(start)).map(|row| row.split(" | ").collect()).collect()
}

/// Returns the first line that contains `text`.
fn line_with<'a>(page: &'a str, text: &str) -> &'a str {
    page.lines().find(|line| line.contains(text)).unwrap_or_else(|| panic!("no line has {text:?}"))
}

/// Returns the whole numbers in a text, in their order.
fn numbers(text: &str) -> Vec<u32> {
    let words = text.split(|character: char| !character.is_ascii_digit());
    words.filter_map(|word| word.parse().ok()).collect()
}
