//! Assigns every test to exactly one suite, and chooses the suite that CI runs.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::programs::Test;
use super::suites::{DEFAULT, NEED_ROOT, SUITES, Suite, VM};

/// Pairs each test with its suite. It fails if the table of suites does not fit the tests that exist.
pub fn assign(tests: Vec<Test>) -> Result<Vec<(&'static Suite, Test)>> {
    let names: Vec<String> = tests.iter().map(Test::full_name).collect();
    for prefix in NEED_ROOT {
        let is_used = names.iter().any(|name| name.starts_with(prefix));
        ensure!(is_used, "update tools/xtask/src/test/suites.rs: `{prefix}` selects no test");
    }
    Ok(owners(SUITES, &names)?.into_iter().zip(tests).collect())
}

/// A test belongs to the suite with the longest prefix of its name. Tests of crates need no prefix to be default tests,
/// but end-to-end tests do, so that a new module of them cannot slow the default down unnoticed.
fn owners<'a>(suites: &[&'a Suite], names: &[String]) -> Result<Vec<&'a Suite>> {
    let prefixes = suites.iter().flat_map(|suite| suite.tests.iter().map(move |it| (*it, *suite)));
    let prefixes: Vec<(&str, &Suite)> = prefixes.collect();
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
    problems.extend(unused.iter().map(|prefix| format!("`{prefix}` selects no test")));
    let problems = problems.join("\n    ");
    ensure!(problems.is_empty(), "update tools/xtask/src/test/suites.rs:\n    {problems}");
    Ok(owners)
}

/// The suite that CI runs in addition to the default tests.
pub fn in_rotation(commit_count: usize) -> &'static Suite {
    let suites = SUITES.iter().copied().filter(|it| !it.is_default() && it.name != VM.name);
    let suites: Vec<&Suite> = suites.collect();
    suites[commit_count % suites.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner_names(tests: [&'static [&'static str]; 2], names: &[&str]) -> Result<Vec<String>> {
        let a = Suite { name: "a", tests: tests[0], ..DEFAULT };
        let b = Suite { name: "b", tests: tests[1], ..DEFAULT };
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        Ok(owners(&[&a, &b], &names)?.iter().map(|suite| suite.name.to_owned()).collect())
    }

    #[test]
    fn the_longest_prefix_decides_and_tests_of_crates_are_default_tests() {
        let owners = owner_names(
            [&["x::it m::"], &["x::it m::one"]],
            &["x::it m::one", "x::it m::two", "x::x t"],
        );
        assert_eq!(owners.unwrap(), ["b", "a", "default"]);
    }

    #[test]
    fn duplicate_and_unused_prefixes_and_unassigned_scenarios_are_reported() {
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
    fn the_rotation_covers_all_suites_but_the_virtual_machines() {
        let covered: BTreeSet<&str> = (0..SUITES.len()).map(|it| in_rotation(it).name).collect();
        let others = SUITES.iter().map(|suite| suite.name).filter(|name| !covered.contains(name));
        assert_eq!(others.collect::<Vec<_>>(), ["default", "vm"]);
    }

    #[test]
    fn the_workflow_has_a_job_for_every_suite() {
        let names: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        let workflow = include_str!("../../../../.github/workflows/ci.yml");
        assert!(workflow.contains(&format!("suite: [{}]", names.join(", "))), "{names:?}");
    }
}
