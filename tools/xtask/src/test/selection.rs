//! Assigns every test to exactly one suite, and chooses the suite that CI runs.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::binaries::TestCase;
use super::suites::{DEFAULT, ROOT_ONLY_PREFIXES, SUITES, TestSuite, VM};

/// Pairs each test with its suite. Fails if the table of suites does not match the existing tests.
/// Only the tests of `packages` were built, unless that set is empty.
pub fn assign(
    tests: Vec<TestCase>,
    packages: &BTreeSet<String>,
) -> Result<Vec<(&'static TestSuite, TestCase)>> {
    let names: Vec<String> = tests.iter().map(TestCase::full_name).collect();
    for prefix in ROOT_ONLY_PREFIXES.iter().filter(|prefix| is_built(prefix, packages)) {
        let is_used = names.iter().any(|name| name.starts_with(prefix));
        ensure!(is_used, "update tools/xtask/src/test/suites.rs: `{prefix}` selects no test");
    }
    Ok(owning_suites(SUITES, &names, packages)?.into_iter().zip(tests).collect())
}

fn is_built(prefix: &str, packages: &BTreeSet<String>) -> bool {
    packages.is_empty() || prefix.split("::").next().is_some_and(|name| packages.contains(name))
}

/// Returns the suite of each test, which is the suite with the longest matching prefix. A crate's test without a match
/// is a default test. End-to-end tests must have a match, so that a new module cannot slow down the default suite
/// unnoticed.
fn owning_suites<'a>(
    suites: &[&'a TestSuite],
    names: &[String],
    packages: &BTreeSet<String>,
) -> Result<Vec<&'a TestSuite>> {
    let prefixes =
        suites.iter().flat_map(|suite| suite.tests.iter().map(move |prefix| (*prefix, *suite)));
    let prefixes: Vec<(&str, &TestSuite)> = prefixes.collect();
    let (mut problems, mut unused, mut owners) = (Vec::new(), BTreeSet::new(), Vec::new());
    for (prefix, _) in &prefixes {
        if !unused.insert(*prefix) {
            problems.push(format!("`{prefix}` is listed twice"));
        }
    }
    for name in names {
        let matches = prefixes.iter().filter(|(prefix, _)| name.starts_with(prefix));
        match matches.max_by_key(|(prefix, _)| prefix.len()) {
            Some((prefix, suite)) => {
                unused.remove(prefix);
                owners.push(*suite);
            }
            None if name.starts_with("cluster-tests::") => {
                problems.push(format!("`{name}` is in no suite"));
            }
            None => owners.push(&DEFAULT),
        }
    }
    unused.retain(|prefix| is_built(prefix, packages));
    problems.extend(unused.iter().map(|prefix| format!("`{prefix}` selects no test")));
    let problems = problems.join("\n    ");
    ensure!(problems.is_empty(), "update tools/xtask/src/test/suites.rs:\n    {problems}");
    Ok(owners)
}

/// Returns the suite that CI runs in addition to the default tests for the commit with this number.
pub fn rotating_suite(commit_number: usize) -> &'static TestSuite {
    let suites =
        SUITES.iter().copied().filter(|suite| !suite.is_default() && suite.name != VM.name);
    let suites: Vec<&TestSuite> = suites.collect();
    suites[commit_number % suites.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner_names(tests: [&'static [&'static str]; 2], names: &[&str]) -> Result<Vec<String>> {
        let a = TestSuite { name: "a", tests: tests[0], ..DEFAULT };
        let b = TestSuite { name: "b", tests: tests[1], ..DEFAULT };
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        Ok(owning_suites(&[&a, &b], &names, &BTreeSet::new())?
            .iter()
            .map(|suite| suite.name.to_owned())
            .collect())
    }

    #[test]
    fn longest_prefix_wins_with_default_as_fallback() {
        let owners = owner_names(
            [&["x::it m::"], &["x::it m::one"]],
            &["x::it m::one", "x::it m::two", "x::x t"],
        );
        assert_eq!(owners.unwrap(), ["b", "a", "default"]);
    }

    #[test]
    fn duplicate_unused_and_missing_prefixes_are_reported() {
        let error =
            owner_names([&["x::", "gone::"], &["x::"]], &["x::x t", "cluster-tests::it new"]);
        let error = error.unwrap_err().to_string();
        let problems: Vec<&str> = error.lines().skip(1).map(str::trim).collect();
        let expected = [
            "`x::` is listed twice",
            "`cluster-tests::it new` is in no suite",
            "`gone::` selects no test",
        ];
        assert_eq!(problems, expected);
    }

    #[test]
    fn only_prefixes_of_built_packages_must_be_used() {
        let suite = TestSuite { tests: &["x::it m::", "y::it m::"], ..DEFAULT };
        let assign = |package: &str| {
            owning_suites(&[&suite], &["x::it m::t".into()], &[package.into()].into()).is_ok()
        };
        assert!(assign("x") && !assign("y"));
    }

    #[test]
    fn rotation_covers_all_suites_except_default_and_vm() {
        let covered: BTreeSet<&str> =
            (0..SUITES.len()).map(|number| rotating_suite(number).name).collect();
        let uncovered =
            SUITES.iter().map(|suite| suite.name).filter(|name| !covered.contains(name));
        assert_eq!(uncovered.collect::<Vec<_>>(), ["default", "vm"]);
    }

    #[test]
    fn ci_workflow_has_a_job_per_suite() {
        let names: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        let workflow = include_str!("../../../../.github/workflows/ci.yml");
        assert!(workflow.contains(&format!("suite: [{}]", names.join(", "))), "{names:?}");
    }
}
