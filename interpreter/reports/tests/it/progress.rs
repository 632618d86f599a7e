//! The guard for a run that is going nowhere, on simulated rewards, and the baselines of a summary.

use rlhf_formats::eval_row::EvalRow;
use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::MetricFacts;
use rlhf_plan::job::Report;
use rlhf_reports::{Change, Concern, HeldOut, History, ProgressGuard, Run, RunDiagnostic, Stall, Teaching, TieLevel};

use crate::coverage::Random;
use crate::mixed_guards::MixedGuards;

const LABELS: [&str; 4] = ["red", "green", "blue", "grey"];

fn guard(teaching: Teaching, last_iteration: usize) -> MixedGuards {
    MixedGuards::new(teaching, last_iteration, &[])
}

/// An iteration with a gradient, as a KL penalty or a critic gives one.
pub fn iteration(iteration: usize, rewards: &[f64], group_size: usize) -> Report {
    let spread = RewardSpread::of(rewards, group_size).expect("there are rewards");
    let metrics = [("policy.grad_norm".into(), Some(1.0))].into();
    Report { iteration, metrics, rewards: [("roll".into(), spread)].into(), ..Report::default() }
}

/// The first stall in 60 iterations of 32 responses. `rewards` takes the iteration and the index of a response.
fn first_stall(
    teaching: Teaching,
    group_size: usize,
    mut rewards: impl FnMut(usize, usize) -> bool,
) -> Option<(usize, TieLevel)> {
    let mut guard = guard(teaching, 60);
    (1..=60).find_map(|at| {
        let rewards = Vec::from_iter((0..32).map(|response| f64::from(rewards(at, response))));
        match guard.after_iteration(&iteration(at, &rewards, group_size)).pop()? {
            Concern::Stalled(stall) => Some((at, stall.level)),
            other => panic!("{other:?}"),
        }
    })
}

#[test]
fn guard_tells_the_kinds_of_stall_apart() {
    use Teaching::{RewardsOnly, WithDemonstrations};
    let varied = |response: usize| response.is_multiple_of(2);

    assert_eq!(first_stall(RewardsOnly, 8, |_, _| false), Some((5, TieLevel::Undecided)));
    assert_eq!(first_stall(RewardsOnly, 1, |_, _| false), Some((5, TieLevel::Undecided)));
    assert_eq!(first_stall(WithDemonstrations, 8, |_, _| false), Some((15, TieLevel::Undecided)));
    assert_eq!(first_stall(RewardsOnly, 8, |at, i| at <= 3 && i % 8 == 0), Some((13, TieLevel::Lowest)));
    assert_eq!(first_stall(RewardsOnly, 8, |at, i| at <= 5 && varied(i)), Some((15, TieLevel::Collapsed)));
    assert_eq!(first_stall(RewardsOnly, 1, |at, i| at == 2 && i == 0), Some((10, TieLevel::Lowest)));
    assert_eq!(first_stall(RewardsOnly, 8, |_, i| i < 8), Some((5, TieLevel::SetByPrompt)));
    assert_eq!(first_stall(RewardsOnly, 8, |at, i| at > 1 || i > 0), Some((10, TieLevel::Highest)));
    assert_eq!(first_stall(RewardsOnly, 8, |at, i| at > 20 || varied(i)), Some((30, TieLevel::Mastered)));

    let one_label = |at, response| if at <= 3 { varied(response) } else { response < 8 };
    assert_eq!(first_stall(RewardsOnly, 8, one_label), Some((13, TieLevel::Mixed)));
    assert_eq!(first_stall(WithDemonstrations, 8, one_label), None);
}

#[test]
fn guard_is_silent_on_simulated_runs_that_learn() {
    let mut random = Random(1);
    for (start, group_size) in [(0.05, 8), (0.3, 8), (0.3, 2), (0.1, 1)] {
        let mut raises_alarm = |_: &usize| {
            let success_rate = |at: usize| start + (0.85 - start) * at as f64 / 60.0;
            first_stall(Teaching::RewardsOnly, group_size, |at, _| random.uniform() < success_rate(at)).is_some()
        };
        assert_eq!((0..100).filter(&mut raises_alarm).count(), 0, "from {start}, in groups of {group_size}");
    }
}

#[test]
fn guard_does_not_take_a_reward_for_the_format_for_a_success() {
    let mut guard = guard(Teaching::RewardsOnly, 30);
    let rewards =
        |at: usize| Vec::from_iter((0..32).map(|response| if at > 3 || response % 2 == 0 { 0.1 } else { 0.0 }));
    let concerns = Vec::from_iter((1..=30).flat_map(|at| guard.after_iteration(&iteration(at, &rewards(at), 8))));
    assert!(matches!(concerns[..], [Concern::Stalled(Stall { level: TieLevel::Undecided, .. })]), "{concerns:?}");
}

#[test]
fn stall_has_passed_only_after_a_real_recovery() {
    let warning = serde_json::json!({ "iteration": 5, "level": "warning", "code": "R405", "message": "" });
    let warning: RunDiagnostic = serde_json::from_value(warning).expect("it is a diagnostic");
    let has_passed = |iterations: usize, later: fn(usize, usize) -> bool| {
        let rewards = |at: usize| Vec::from_iter((0..32).map(|response| f64::from(at > 5 && later(at, response))));
        let steps = (1..=iterations).map(|at| iteration(at, &rewards(at), 8)).collect();
        Run { steps, ..Run::default() }.has_passed(&warning)
    };

    assert!(has_passed(14, |_, response| response % 4 == 0));
    assert!(has_passed(30, |at, response| at > 10 || response % 4 == 0));
    assert!(!has_passed(14, |at, response| at % 5 == 2 && response == 0));
    assert!(!has_passed(6, |_, response| response % 4 == 0));
}

#[test]
fn stall_is_judged_without_the_iterations_before_a_change() {
    // The parent's reward went up to 10. Under the branch's reward of 0 or 1, the model stalls and then masters its rows.
    let reward = |at: usize, response: usize| match at {
        ..=10 => 10.0 * f64::from(response.is_multiple_of(2)),
        11..=15 => 0.0,
        _ => 1.0,
    };
    let steps = (1..=30).map(|at| iteration(at, &Vec::from_iter((0..32).map(|response| reward(at, response))), 8));
    let change = Change { after_iteration: 10, ..Change::default() };
    let history = History { changes: vec![change], ..History::default() };
    let warning = serde_json::json!({ "iteration": 15, "level": "warning", "code": "R405", "message": "" });
    let warning: RunDiagnostic = serde_json::from_value(warning).expect("it is a diagnostic");

    assert!(Run { steps: steps.collect(), history, ..Run::default() }.has_passed(&warning));
}

#[test]
fn guard_forgets_the_stall_of_a_mixture_that_logged_one_spread_for_all_tasks() {
    let facts = MetricFacts { tasks: vec!["sums".into(), "guess".into()], ..MetricFacts::default() };
    let steps = Vec::from_iter((1..=10).map(|at| iteration(at, &[0.0; 32], 8)));
    let mut guard = ProgressGuard::new(Teaching::RewardsOnly, 60, &Run { facts, steps, ..Run::default() });

    // Only `guess` is still stalled after the upgrade.
    let varied = Vec::from_iter((0..32).map(|response| f64::from(response % 2)));
    let spreads = [("sums.roll", &varied[..]), ("guess.roll", &[0.0; 32])];
    let spreads = spreads.map(|(call, rewards)| (call.to_string(), RewardSpread::of(rewards, 8).unwrap()));
    let later = (11..=20).map(|at| Report { rewards: spreads.clone().into(), ..iteration(at, &varied, 8) });
    let tasks = Vec::from_iter(later.flat_map(|report| guard.after_iteration(&report)).map(|found| found.task));
    assert_eq!(tasks, [Some("guess".to_string())]);
}

#[test]
fn guard_leaves_a_large_batch_with_few_informative_groups_alone() {
    let rewards = Vec::from_iter((0..512 * 8).map(|response| f64::from(response % 400 == 0)));
    let mut guard = guard(Teaching::RewardsOnly, 30);
    assert!((1..=30).all(|at| guard.after_iteration(&iteration(at, &rewards, 8)).is_empty()));
}

/// A held-out row with its label, and the model's response.
pub type Answered<'a> = (&'a str, &'a str);

/// The stored rows of an evaluation. The reward gives partial credit for a response that contains the label.
pub fn evaluation(iteration: usize, answered: &[Answered]) -> (Report, String) {
    let scores = |(label, response): &Answered| {
        let reward = if response.contains(label) { label.len() as f64 / response.len() as f64 } else { 0.0 };
        [("held_measure", f64::from(label == response)), ("held_reward", reward)]
    };
    let line = |(prompt_id, answer): (u32, &Answered)| {
        let row = EvalRow {
            iteration,
            prompt_id,
            problem_id: Some(prompt_id),
            metrics: scores(answer).into_iter().map(|(name, score)| (name.into(), Some(score))).collect(),
            responses: vec![serde_json::json!({ "response": answer.1, "reward": scores(answer)[1].1 })],
            columns: [("label".into(), answer.0.into())].into(),
            ..EvalRow::default()
        };
        serde_json::to_string(&row).expect("a row is JSON") + "\n"
    };

    let mean = |at: usize| answered.iter().map(|answer| scores(answer)[at].1).sum::<f64>() / answered.len() as f64;
    let metrics = [("held_measure".into(), Some(mean(0))), ("held_reward".into(), Some(mean(1)))].into();
    (Report { iteration, metrics, ..Report::default() }, (0..).zip(answered).map(line).collect())
}

/// 100 rows with equally frequent labels. `respond` takes a row's index and its label.
pub fn balanced(respond: impl Fn(usize, &'static str) -> &'static str) -> Vec<Answered<'static>> {
    (0..100).map(|row| (LABELS[row % 4], respond(row, LABELS[row % 4]))).collect()
}

/// The guard's concerns after each of these evaluations, in a run of 60 iterations with one every 10.
fn concerns(evaluations: &[Vec<Answered>]) -> Vec<Vec<Concern>> {
    let stored = Vec::from_iter(evaluations.iter().enumerate().map(|(at, rows)| evaluation(10 * at, rows)));
    let mut guard = guard(Teaching::RewardsOnly, 60);
    stored.iter().map(|(report, _)| guard.after_evaluation(report, |at| stored[at / 10].1.clone())).collect()
}

fn caveats(evaluations: &[Vec<Answered>]) -> Vec<String> {
    let stored = Vec::from_iter(evaluations.iter().enumerate().map(|(at, rows)| evaluation(at, rows)));
    let run = Run { evals: stored.iter().map(|(report, _)| report.clone()).collect(), ..Run::default() };
    let held_out = HeldOut::read(&run, &Vec::from_iter(0..stored.len()), |at| stored[at].1.clone());
    held_out.caveats().into_iter().map(|(_, sentence)| sentence).collect()
}

#[test]
fn guard_names_a_constant_answer_only_if_it_lasts() {
    let untrained = balanced(|_, _| "");
    let constant = balanced(|_, _| "red");
    let perfect = balanced(|_, label| label);
    assert!(concerns(&[untrained.clone(), constant.clone(), perfect]).concat().is_empty());

    let lasting = concerns(&[untrained.clone(), constant.clone(), constant.clone(), constant]);
    assert_eq!(Vec::from_iter(lasting.iter().map(Vec::len)), [0, 0, 1, 0]);
    assert!(lasting[2][0].message().starts_with("100 of 100 held-out prompts get the same response, \"red\""));

    let one_label = vec![("red", "red"); 100];
    assert!(concerns(&[untrained, one_label.clone(), one_label]).concat().is_empty());
}

#[test]
fn guard_names_a_constant_answer_across_a_resume() {
    let stored = [evaluation(0, &balanced(|_, _| "")), evaluation(10, &balanced(|_, _| "red"))];
    let (report, rows) = evaluation(20, &balanced(|_, _| "red"));
    let read = |at: usize| stored.get(at / 10).map_or(&rows, |(_, rows)| rows).clone();
    let resumed_after = |evaluations: usize| {
        let evals = Vec::from_iter(stored[..evaluations].iter().map(|(report, _)| report.clone()));
        MixedGuards::new(Teaching::RewardsOnly, 60, &evals).after_evaluation(&report, read)
    };

    assert!(matches!(resumed_after(2)[..], [Concern::ConstantAnswer { .. }]));
    assert!(resumed_after(1).is_empty());
}

#[test]
fn guard_quotes_the_response_that_exploits_partial_credit() {
    let listing = balanced(|_, _| "red green blue grey");
    let found = concerns(&[balanced(|_, _| "no idea"), listing.clone(), listing]).concat();
    let [exploited] = &found[..] else { panic!("{found:?}") };
    assert!(exploited.message().ends_with("exploited, for example by \"red green blue grey\""), "{exploited:?}");
}

#[test]
fn summary_names_the_most_frequent_answer_if_the_model_is_no_better() {
    // Of the 100 rows, 70 are red. The model gets 35 of those right, and all others.
    let skewed = |respond: fn(usize, &'static str) -> &'static str| {
        let label = |row| if row < 70 { "red" } else { "blue" };
        Vec::from_iter((0..100).map(|row| (label(row), respond(row, label(row)))))
    };
    let untrained = skewed(|_, _| "");
    assert_eq!(
        caveats(&[untrained.clone(), skewed(|row, _| if row < 35 { "red" } else { "blue" })]),
        ["always answering \"red\" would score 0.7 in held_measure; the model scores 0.65, which is lower"]
    );
    assert_eq!(
        caveats(&[untrained.clone(), skewed(|row, _| if row < 42 { "red" } else { "blue" })]),
        [
            "always answering \"red\" would score 0.7 in held_measure; the model scores 0.72, which is not clearly better"
        ]
    );
    assert!(caveats(&[untrained, skewed(|row, label| if row < 5 { "blue" } else { label })]).is_empty());
}

#[test]
fn summary_names_an_earlier_evaluation_only_if_it_was_clearly_better() {
    let right_on = |rows: usize| balanced(move |row, label| if row < rows { label } else { "" });
    assert!(caveats(&[right_on(0), right_on(92), right_on(89)]).is_empty());

    let [overfitted] = &caveats(&[right_on(0), right_on(90), right_on(60)])[..] else { panic!("no decline") };
    assert!(overfitted.starts_with("held_measure was best at iteration 1, with 0.9, and has since changed by -0.3"));
    let [harmed] = &caveats(&[right_on(90), right_on(60)])[..] else { panic!("no decline") };
    assert!(harmed.starts_with("the model was better before training"));
}
