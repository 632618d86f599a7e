//! `--plan auto` on resuming.

use super::{assert_says, scene, words};

#[test]
fn slow_auto_plan_on_resuming_changes_only_for_a_gain_or_another_allocation() {
    let scene = scene("pass");
    // Tensor parallelism is hopeless on this link. Later launches remember the file.
    scene.write("slow.toml", "kind = \"cpu\"\ndevices = 2\ninside_gb_s = 1e-6\n");
    scene.train(&words("p.rlhf --on slow.toml --layout t2 --out run --iterations 1"));
    let is_advised = || {
        assert_eq!(scene.rlhf(&words("report run")).code, 0);
        scene.read("run/report.html").contains("rlhf run --resume run --plan auto")
    };
    assert!(is_advised());

    assert_says(&scene.train(&words("--resume run --plan auto --iterations 2")), 0, "a new plan, forecast to save");
    let plan = scene.read("run/plan.rlhf");
    assert!(plan.contains("gpus: 2") && !plan.contains("tp: 2") && !is_advised(), "{plan}");

    scene
        .write("run/lengths.json", r#"{"rollouts": [{"name": "roll", "prompts": [7, 7], "responses": [3, 3, 3, 3]}]}"#);
    let ran = scene.train(&words("--resume run --plan auto --iterations 3"));
    assert_says(&ran, 0, "keeps its plan: none was found to save 5 % with the run's responses of 3 tokens");
    assert_eq!(scene.read("run/plan.rlhf"), plan);

    scene.write("run/lengths.json", "{");
    let ran = scene.train(&words("--resume run --plan auto --ranks 1"));
    for part in ["a new plan for 1 rank on 1 node", "has no readable lengths.json", "give `--on` again"] {
        assert_says(&ran, 0, part);
    }
}

#[test]
fn slow_auto_plan_on_resuming_says_that_no_plan_fits() {
    let scene = scene("pass");
    scene.train(&words("p.rlhf --out run --iterations 1"));
    scene.write("small.toml", "kind = \"cpu\"\nmemory_gb = 1e-6\n");

    let ran = scene.train(&words("--resume run --plan auto --on small.toml --iterations 2"));
    assert_says(&ran, 0, "the search found no plan that fits");
}
