//! An invalid layout is reported at its setting, or at the call if the layout has no source text.

use rlhf_lang::diag::Level;
use rlhf_lang::graph::NodeId;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::programs::{Compiled, SUMS, program};

fn shape(heads: u64, kv_heads: u64, layers: u64, experts: u64) -> ModelShape {
    ModelShape {
        layers,
        hidden: 64,
        heads,
        kv_heads,
        head_dim: 4,
        intermediate: 128,
        experts,
        mlps: 1,
        vectors: 1,
        last_norm: 1,
        places: 0,
        vocab: 100,
        positions: 64,
        tied: true,
        mixers: None,
        passes: Default::default(),
    }
}

/// The level, code and message of each diagnostic, when every call has this layout.
fn problems(sums: &Compiled, layout: &str, shape: ModelShape) -> Vec<String> {
    let layout = layout.parse().expect("a layout");
    let placement = Placement::symmetric(&sums.graph, layout);
    let diagnostics = placement.check(&sums.graph, &[shape, shape]);
    let lines = diagnostics.iter().map(|d| format!("{:?} {}: {}", d.level, d.code, d.message));
    lines.collect()
}

#[test]
fn check_compares_layouts_with_heads_layers_experts_and_rows() {
    let sums = program("sums", SUMS);
    let qwen = shape(28, 4, 28, 0);
    let of = |model: &str, text: &str| text.replace('_', model);
    let for_both_models = |text: &str| vec![of("`policy`", text), of("`anchor`", text)];

    assert_eq!(problems(&sums, "d2t4p2", qwen), Vec::<String>::new());
    assert_eq!(
        problems(&sums, "t8", qwen),
        for_both_models("Error P202: `tp: 8` cannot shard the 28 attention heads of _")
    );
    assert_eq!(
        problems(&sums, "t4", shape(24, 6, 28, 0)),
        for_both_models("Error P202: `tp: 4` cannot shard the 6 key and value heads of _")
    );
    assert_eq!(
        problems(&sums, "t8", shape(32, 4, 28, 0)),
        for_both_models("Warning P203: `tp: 8` keeps 2 copies of the 4 key and value heads of _")
    );
    assert_eq!(
        problems(&sums, "p3", qwen),
        for_both_models("Warning P204: `pp: 3` splits the 28 layers of _ into stages of 9 and 10")
    );
    assert_eq!(
        problems(&sums, "p3", shape(28, 4, 2, 0)),
        for_both_models("Error P204: `pp: 3` has more stages than _ has layers: 2")
    );
    assert_eq!(problems(&sums, "t4e3", shape(28, 4, 28, 6)), ["Error P218: `ep: 3` does not divide `tp: 4`"]);
    assert_eq!(
        problems(&sums, "t4e4", shape(28, 4, 28, 6)),
        for_both_models("Error P218: `ep: 4` does not divide the 6 experts of _")
    );

    let moe = shape(28, 4, 28, 24);
    assert_eq!(problems(&sums, "d4t2e4", moe), Vec::<String>::new());
    assert_eq!(problems(&sums, "d4t2e3", moe), ["Error P218: `ep: 3` is not a multiple of `tp: 2`"]);
    assert_eq!(
        problems(&sums, "d2t2e8", moe),
        ["Error P218: `ep: 8` does not divide the 4 ranks of `dp: 2` and `tp: 2`"]
    );
    assert_eq!(problems(&sums, "t2e2", qwen), ["Warning P218: `ep: 2` does nothing: no model here has experts"]);
    assert_eq!(problems(&sums, "d4t2c2", qwen), Vec::<String>::new());
    assert_eq!(problems(&sums, "d4c8", qwen), ["Error P220: `cp: 8` does not divide `dp: 4`"]);
    assert_eq!(
        problems(&sums, "d33", qwen),
        ["Warning P210: `dp: 33` leaves replicas idle: an update has only 32 responses"]
    );
    assert!(problems(&sums, "d3", qwen).is_empty());
}

#[test]
fn sampling_keeps_its_experts_within_a_replica() {
    let sums = program("sums", SUMS);
    let moe = shape(28, 4, 28, 8);
    let graph = &sums.graph;
    let mut placement = Placement::symmetric(graph, "d4t2e8".parse().expect("a layout"));
    let is_roll = |id: &&u32| graph.dag.node(NodeId(**id)).name == "roll";
    let roll = *placement.calls.keys().find(is_roll).expect("a call");
    let layout = &mut placement.calls.get_mut(&roll).expect("a mesh").layout;
    assert_eq!(layout.ep, 2);

    layout.ep = 4;
    let written = program("sums", &format!("{SUMS}{}", placement.source(graph)));
    let graph = &written.graph;
    let placement = Placement::of(graph, graph.place.as_ref().expect("a plan"));
    let diagnostics = placement.expect("a placement").check(graph, &[moe, moe]);
    let messages: Vec<&str> = diagnostics.iter().map(|d| d.message.as_str()).collect();
    assert_eq!(messages, ["`ep: 4` exceeds `tp: 2` in a `generate` call"]);
}

#[test]
fn check_names_the_layer_that_tp_cannot_shard() {
    let sums = program("sums", SUMS);
    let problems = |config| problems(&sums, "t2", ModelShape::from_config(&config).expect("a shape"));
    let olmo = problems(serde_json::json!({ "model_type": "olmo2" }));
    assert!(olmo[0].starts_with("Error P202: `tp: 2` cannot shard the norms over all heads"), "{olmo:?}");
    let odd = problems(serde_json::json!({ "model_type": "qwen3_5_text", "linear_num_key_heads": 1 }));
    assert!(odd[0].contains("the 1 key heads of the gated delta layers"), "{odd:?}");
    assert_eq!(problems(serde_json::json!({ "model_type": "qwen3_5_text" })), Vec::<String>::new());
}

#[test]
fn check_rejects_cp_for_recurrent_layers() {
    let config = serde_json::json!({ "model_type": "qwen3_5_text" });
    let shape = ModelShape::from_config(&config).expect("a shape");
    let problems = problems(&program("sums", SUMS), "d2c2", shape);
    let expected = "Error P220: `cp: 2` cannot shard the gated delta layers of `policy`";
    assert!(problems.iter().any(|line| line == expected), "{problems:?}");
}

#[test]
fn check_rejects_pp_only_where_layers_share_values() {
    let problems = |shared_layers: usize, per_layer_input: usize| {
        let config = serde_json::json!({
            "model_type": "gemma4_text", "num_kv_shared_layers": shared_layers, "hidden_size_per_layer_input": per_layer_input,
        });
        problems(&program("sums", SUMS), "p2", ModelShape::from_config(&config).expect("a shape"))
    };
    for problems in [problems(6, 0), problems(0, 256)] {
        assert!(problems[0].starts_with("Error P204: `pp: 2` cannot divide `policy`"), "{problems:?}");
    }
    assert_eq!(problems(0, 0), Vec::<String>::new());
}

#[test]
fn check_accepts_lora_in_any_layout() {
    let lora = SUMS.replace("optim:", "lora: {rank: 4, alpha: 8}, optim:");
    let sums = program("sums", &lora);
    let problems = |layout| problems(&sums, layout, shape(4, 4, 4, 0));
    for layout in ["d2", "t2", "p2", "d2z3"] {
        assert_eq!(problems(layout), Vec::<String>::new());
    }
}

#[test]
fn check_points_at_the_setting_or_else_at_the_call() {
    let mut sums = program("sums", SUMS);
    let plan = "place p on cluster(gpus: 8) {\n  ref on gpus(0, 8) { tp: 8 }\n}\n";
    let shape = shape(28, 4, 28, 0);
    let planned = sums.read(plan);
    let place = planned.place.expect("a plan");
    let placement = Placement::of(&sums.graph, &place).expect("it fits the cluster");
    sums.graph.place = Some(place);

    let diagnostics = placement.check(&sums.graph, &[shape, shape]);
    assert_eq!((diagnostics.len(), diagnostics[0].level), (1, Level::Error));
    let span = diagnostics[0].span().expect("a place");
    let source = planned.sources.get(span.file);
    assert_eq!((source.name.as_str(), source.slice(span)), ("plan.rlhf", "8"));
    assert_eq!(source.line_column(span.lo).0, 2);
    let help = diagnostics[0].help.as_deref();
    assert_eq!(help, Some("valid values: 1, 2, 4, 28; `pp` splits a model further"));

    sums.graph.place = None;
    let diagnostics = placement.check(&sums.graph, &[shape, shape]);
    let call = sums.graph.dag.node(sums.node("ref")).span;
    assert_eq!(diagnostics[0].span(), Some(call));
}

#[test]
fn placement_has_defaults_for_unnamed_calls() {
    let held = format!(
        "{SUMS}\ndata held = jsonl(\"held.jsonl\") {{ question: text, answer: text }}\neval every 5 over held {{\n  best = generate(policy, question, temperature: 0)[T: ..8]\n  log accuracy: mean(if best.text == answer then 1 else 0)\n}}\n"
    );
    let sums = program("sums", &held);
    let placement = sums.on(6, "roll on gpus(2, 4) { tp: 2 }");
    let mesh = |name: &str| *placement.mesh(sums.node(name)).expect("it is placed");
    assert_eq!(mesh("best"), mesh("roll"), "the step generates there, too");
    assert_eq!(mesh("ref").layout.dp, 6);
    assert_eq!(mesh("train policy").layout.dp, 6);
}
