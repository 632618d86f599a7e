//! Rewards over values.

use rlhf_lang::graph::{AxisId, Elem, Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_runtime::rollout::reward_calls::{arguments, result};
use rlhf_runtime::value::{Shapes, Value};
use rlhf_workers::reward::{IMPORT_TIMEOUT, Python, RewardWorkers, RunContext};

#[test]
fn reward_arguments_are_broadcast_to_the_result_axes() {
    let dir = tempfile::tempdir().unwrap();
    let script = "def score(r, a):\n    return r == a and a is not None\n";
    std::fs::write(dir.path().join("rules.py"), script).unwrap();
    let reward = Reward {
        name: "exact".into(),
        params: vec![("response".into(), Elem::Text), ("answer".into(), Elem::Text)],
        result: Elem::Bool,
        source: RewardSource::Python { file: "rules.py".into(), function: "score".into(), span: Span::default() },
        timeout: Some(20.0),
        otherwise: None,
        workers: Some(2),
        options: Default::default(),
        secrets: vec![],
        span: Span::default(),
        turns: None,
    };
    let python =
        Python { executable: rlhf_test_support::variable("RLHF_PYTHON").into(), log: None, start: IMPORT_TIMEOUT };

    let rows = AxisId(0);
    let group = AxisId(1);
    let mut shapes = Shapes::default();
    shapes.set(rows, 2);
    shapes.set(group, 2);
    let text = |t: &str| Some(t.into());
    let response = Value::from_text(vec![rows, group], vec![text("1"), text("2"), text("2"), None]);
    let answer = Value::from_text(vec![rows], vec![text("1"), text("2")]);

    let workers = RewardWorkers::start(&reward, dir.path(), &python).unwrap();
    let args = [response, answer];
    let answers = [[1, 2], [0, 3]].map(|indices| {
        let calls = arguments(&reward, &args, &[rows, group], &shapes, &indices).unwrap();
        workers.call((&indices, &calls), &RunContext::default(), None).unwrap()
    });
    let scored = workers.settle(answers.into(), 4, &|call| call.to_string(), 0.0).unwrap();
    let value = result(&reward, &scored.values, &[], &[rows, group], &shapes).unwrap();

    assert_eq!(value.numbers().unwrap(), [1.0, 0.0, 1.0, 0.0]);
    assert_eq!(scored.warning, None);
}
