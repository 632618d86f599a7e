//! Plans of PPO as a planner might find them, on machines of several sizes.

use rlhf_plan::estimate::forecast::{Activity, Basis, FORMAT_VERSION, Forecast, Interval, PeakMemory, RunnerUp};

/// Six calls on eight devices: all of them sample, and each half scores and trains.
pub fn eight() -> Forecast {
    let spans = vec![
        span("roll", Activity::Generate, (0, 8), "d4t2p1", (0.0, 7.9)),
        span("policy", Activity::Move, (0, 4), "", (7.9, 8.2)),
        span("ref", Activity::Score, (0, 4), "d4t1p1", (8.2, 10.3)),
        span("s", Activity::Score, (4, 2), "d2t1p1", (7.9, 9.6)),
        span("old", Activity::Score, (6, 2), "d2t1p1", (7.9, 9.7)),
        span("train policy", Activity::Train, (0, 4), "d2t2p1", (10.3, 19.8)),
        span("train critic", Activity::Train, (4, 4), "d4t1p1", (10.3, 17.1)),
    ];
    Forecast {
        memory: vec![
            peak_memory(0, 4, [13.5, 6.7, 20.2, 30.4], "train policy"),
            peak_memory(4, 4, [27.0, 13.5, 10.1, 12.8], "train critic"),
        ],
        ..forecast("1x8:h100-80g", (1, 8), 19.8, spans)
    }
}

/// A forecast for a larger policy on eight machines.
pub fn sixty_four() -> Forecast {
    let spans = vec![
        span("roll", Activity::Generate, (0, 64), "d16t4p1", (0.0, 21.4)),
        span("policy", Activity::Move, (0, 32), "", (21.4, 22.6)),
        span("ref", Activity::Score, (0, 32), "d8t4p1", (22.6, 26.2)),
        span("s", Activity::Score, (32, 16), "d16t1p1", (21.4, 23.0)),
        span("old", Activity::Score, (48, 16), "d16t1p1", (21.4, 22.2)),
        span("train policy", Activity::Train, (0, 32), "d2t8p2", (26.2, 48.3)),
        span("train critic", Activity::Train, (32, 32), "d32t1p1", (26.2, 37.0)),
    ];
    Forecast {
        memory: vec![
            peak_memory(0, 32, [17.5, 8.8, 26.3, 21.0], "train policy"),
            peak_memory(32, 32, [14.0, 3.4, 5.1, 9.9], "train critic"),
        ],
        ..forecast("8x8:h100-80g", (8, 8), 48.3, spans)
    }
}

/// A forecast for 128 machines, with a reward on the last one only.
pub fn thousand() -> Forecast {
    let spans = vec![
        span("roll", Activity::Generate, (0, 1024), "d256t4p1", (0.0, 41.0)),
        span("reward", Activity::Reward, (1016, 8), "", (41.0, 44.5)),
        span("ref", Activity::Score, (0, 512), "d64t8p1", (41.0, 47.0)),
        span("old", Activity::Score, (512, 504), "d504t1p1", (41.0, 41.2)),
        span("train policy", Activity::Train, (0, 1024), "d16t8p8", (47.0, 95.0)),
    ];
    Forecast {
        memory: vec![peak_memory(0, 1024, [8.1, 4.0, 3.2, 51.0], "train policy")],
        ..forecast("128x8:h100-80g", (128, 8), 95.0, spans)
    }
}

/// Everything on one CPU.
pub fn one() -> Forecast {
    let spans = vec![
        span("roll", Activity::Generate, (0, 1), "d1t1p1", (0.0, 3.61)),
        span("s", Activity::Score, (0, 1), "d1t1p1", (3.61, 4.55)),
        span("ref", Activity::Score, (0, 1), "d1t1p1", (4.55, 5.52)),
        span("old", Activity::Score, (0, 1), "d1t1p1", (5.52, 6.41)),
        span("train policy", Activity::Train, (0, 1), "d1t1p1", (6.41, 13.2)),
        span("train critic", Activity::Train, (0, 1), "d1t1p1", (13.2, 18.9)),
    ];
    Forecast {
        memory: vec![peak_memory(0, 1, [1.6, 1.1, 2.2, 1.9], "train policy")],
        device_memory: 16_000_000_000,
        basis: Basis::Measured,
        ..forecast("local", (1, 1), 18.9, spans)
    }
}

/// Plans that lost against the one on eight devices.
pub fn runners_up() -> Vec<RunnerUp> {
    let plan = |plan: &str, seconds, why: &str| RunnerUp { plan: plan.into(), seconds, why: why.into() };
    vec![
        plan("as chosen, roll d2t4p1", Some(20.9), "generating takes 1.1 s longer"),
        plan("d4t2p1 everywhere", Some(24.6), "training waits for the reference and the critic, 4.8 s in all"),
        plan("d1t8p1 everywhere", Some(31.3), "all-reduces take 38 % of the time of training"),
        plan("d8t1p1 everywhere", None, "train policy needs 112 of 80 GB"),
    ]
}

fn span(
    name: &str,
    kind: Activity,
    (first, count): (usize, usize),
    layout: &str,
    (start, end): (f64, f64),
) -> Interval {
    Interval { name: name.into(), kind, first, count, layout: layout.into(), start, end }
}

fn peak_memory(first: usize, count: usize, gigabytes: [f64; 4], largest: &str) -> PeakMemory {
    let [weights, gradients, optimizer, activations] = gigabytes.map(|g| (g * 1e9) as u64);
    PeakMemory {
        overhead: 0,
        adapters: 0,
        first,
        count,
        weights,
        gradients,
        optimizer,
        activations,
        largest: largest.into(),
    }
}

fn forecast(cluster: &str, (nodes, devices): (usize, usize), seconds: f64, spans: Vec<Interval>) -> Forecast {
    let work: f64 = spans.iter().map(|s| (s.end - s.start) * s.count as f64).sum();

    // `d4t2p1` is `dp: 4, tp: 2, pp: 1`.
    let settings = |layout: &str| {
        let [pp, tp, dp] = [('p', ", pp: "), ('t', ", tp: "), ('d', "dp: ")];
        let long = layout.replace(pp.0, pp.1).replace(tp.0, tp.1).replace(dp.0, dp.1);
        if long.is_empty() { long } else { format!(" {{ {long} }}") }
    };
    let lines = spans
        .iter()
        .filter(|s| s.kind != Activity::Move)
        .map(|s| format!("  {} on gpus({}, {}){}\n", s.name, s.first, s.first + s.count, settings(&s.layout)));
    let lines: String = lines.collect();

    Forecast {
        format_version: FORMAT_VERSION,
        program: "ppo".into(),
        cluster: cluster.into(),
        nodes,
        devices,
        device_memory: 80_000_000_000,
        network_gbps: None,
        assumptions: None,
        seconds,
        range: None,
        micro_batch_tokens: 0,
        host: None,
        busy: work / (seconds * (nodes * devices) as f64),
        spans,
        memory: vec![],
        basis: Basis::Estimated,
        place: format!("place best on cluster(nodes: {nodes}, gpus: {devices}, device: \"h100-80g\") {{\n{lines}}}\n"),
    }
}
