use super::recorded::{WITHOUT_RULES, replay_all};
use super::setting::RULES;
use super::*;

fn search(setting: &str, courses: u64, course: Option<&str>) -> Result<ModelCounts, ModelError> {
    let options = ModelOptions { courses, setting: Some(setting.into()), course: course.map(String::from) };
    let mut found = ModelCounts::default();
    check(&options, |_, counts| found = *counts)?;
    Ok(found)
}

#[test]
fn each_rule_and_each_assumption_is_needed() {
    for (_, name) in RULES {
        assert!(WITHOUT_RULES.iter().any(|course| course.word == format!("without={name}")), "{name} has no course");
    }
    replay_all().unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn all_rules_pass_every_state_of_small_settings() {
    for setting in ["123 elections=1 marks=1 losses=1", "123 records=2 holes=1"] {
        let counts = check_every_state(setting).unwrap_or_else(|error| panic!("{error}"));
        assert!(counts.states > 500, "{setting}: {counts:?}");
    }
}

#[test]
fn all_rules_pass_random_courses_of_every_plan() {
    for plan in plans() {
        check_random_courses(&plan, 400).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn both_searches_find_a_removed_rule_and_their_courses_replay() {
    for courses in [0, 20_000] {
        let error = search("123 elections=1 records=1 marks=1 losses=1 without=floor-in-campaigns", courses, None);
        let Err(ModelError::Violation { setting, course, .. }) = &error else { panic!("{error:?}") };
        assert!(course.split(' ').count() <= 14, "the course is not shrunk: {course}");
        assert_eq!(search(setting, 0, Some(course)), error);
    }
}

#[test]
fn search_that_sees_too_little_fails() {
    assert!(matches!(check_random_courses("123", 0), Err(ModelError::Idle { event: "doubt", .. })));
    assert!(matches!(check_every_state("123 holes=1"), Err(ModelError::Idle { event: "link", .. })));
    let without_entries = check_every_state("123 marks=1 losses=1");
    assert!(matches!(without_entries, Err(ModelError::Idle { event: "commit after a loss", .. })));
}

#[test]
fn invalid_settings_and_courses_are_refused() {
    for setting in ["", "23", "127", "123,", "123 learners=4", "123 done=1", "123 without=luck", "123 holes=x"] {
        assert!(matches!(search(setting, 1, None), Err(ModelError::Word(_))), "{setting}");
    }
    assert_eq!(search("123", 0, Some("send(1,2)")), Err(ModelError::Word("send(1,2)".into())));
    let impossible = ModelError::Impossible { number: 2, step: "win(9)".into() };
    assert_eq!(search("123 elections=1", 0, Some("campaign(2) win(9)")), Err(impossible));
}

#[test]
fn manual_names_every_rule() {
    let page = include_str!("../../log/recovery.md");
    for (_, name) in RULES {
        assert!(page.contains(&format!("`{name}`")), "src/log/recovery.md lacks {name}");
    }
}
