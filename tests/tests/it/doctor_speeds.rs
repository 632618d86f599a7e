//! The speeds that `rlhf doctor` prints, on a stand-in GPU whose events are a fixed time apart.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;

use crate::doctor::{on_gpu, scene};

#[test]
fn doctor_gives_each_kernel_its_share_of_the_peak() {
    // Every kernel takes 1 ms, on a GPU with 1.024 GB/s and 8.192 GFLOP/s in bf16.
    let variables = [("RLHF_GPU_FIXED_SPEED", "1"), ("RLHF_TEST_TIMED", "1")];
    let ran = on_gpu(&scene(), &variables, &["doctor", "qwen3_5_moe-bf16.rlhf"]);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
    assert!(ran.out.contains("* Peaks: 1 GB/s"), "{}", ran.out);

    let rows = ran.out.lines().filter(|line| line.contains("| agrees"));
    let rows = rows.map(|line| Vec::from_iter(line.split('|').map(str::trim)));
    let mut shares = BTreeMap::new();
    for row in rows {
        let ["", check, _, _, _, "1000", "1000", _, _, share, ""] = row[..] else { panic!("{row:?}") };
        assert_eq!(share.is_empty(), check == "cuda_graph", "{}", ran.out);
        shares.insert(check, share);
    }

    // AdamW moves 36 bytes for each of 24 × 128 weights.
    assert_eq!(shares["adamw"], "11");
    // Attention has 220 unmasked scores in each of two heads of 256, and seven products.
    assert_eq!(shares["flash_attention"], "19");
}
