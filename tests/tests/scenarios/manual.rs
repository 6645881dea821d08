//! Checks the parts of the manual that people copy or rely on, and that no test cluster can try:
//! S3 rules, and promises about outages.

use std::path::Path;

use harness::manual_page;
use serde_json::Value;

/// The content of all blocks of code in the pages for users.
fn code_blocks() -> Vec<String> {
    let files = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs"))
        .expect("the manual")
        .flatten();
    let names = files
        .filter_map(|file| file.file_name().into_string().ok())
        .filter(|name| name.ends_with(".md"));

    let mut blocks = Vec::new();
    for page in names.map(|name| manual_page(&name)) {
        // The first line of a block names its language.
        blocks.extend(
            page.split("```")
                .skip(1)
                .step_by(2)
                .filter_map(|block| Some(block.split_once('\n')?.1.to_owned())),
        );
    }
    blocks
}

/// S3 takes a `*` in a prefix literally, so such a rule matches no object.
#[test]
fn lifecycle_rules_have_literal_prefixes() {
    for line in manual_page("configure.md").lines().filter(|line| line.contains("lifecycle")) {
        assert!(!line.contains("*/") && !line.contains("/*"), "{line}");
    }

    let policies: Vec<String> =
        code_blocks().into_iter().filter(|block| block.contains("\"Rules\"")).collect();
    assert!(!policies.is_empty(), "the manual has no rule to copy");
    for policy in policies {
        let policy: Value = serde_json::from_str(&policy).expect("JSON");
        for rule in policy["Rules"].as_array().expect("rules") {
            assert!(!rule["Filter"]["Prefix"].as_str().expect("a prefix").contains('*'), "{rule}");
        }
    }
}

/// A statement fails if only the object store has one of its pages.
#[test]
fn commits_without_the_store_are_promised_only_for_cached_pages() {
    let mut promises = 0;
    for name in ["operate.md", "hosts.md", "object-store.md"] {
        let page = manual_page(name).replace('\n', " ").to_lowercase();
        for rest in page.split("commits go on").skip(1) {
            let sentence = rest.split(". ").next().unwrap_or_default();
            assert!(
                sentence.contains("as long as"),
                "{name} names no condition: commits go on{sentence}"
            );
            promises += 1;
        }
    }
    assert!(promises > 0, "the manual has other words for this now");
}
