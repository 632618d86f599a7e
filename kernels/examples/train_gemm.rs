//! GFLOP/s of the GEMMs that train SmolLM2-135M, libtorch's and ours in turns, the best of several runs:
//! `cargo run --profile quick -p rlhf-kernels --example train_gemm -- [tokens] [threads]`.

use std::time::Instant;

use rlhf_kernels::KernelError;
use rlhf_kernels::product::add_product;
use tch::Tensor;

const REPEATS: usize = 10;

fn main() -> Result<(), KernelError> {
    let mut arguments = std::env::args().skip(1).map(|a| a.parse::<i64>());
    let tokens = arguments.next().and_then(Result::ok).unwrap_or(1024);
    let threads = arguments.next().and_then(Result::ok).unwrap_or(2);
    tch::set_num_threads(threads as i32);
    rlhf_kernels::parallel::set_threads(threads as usize)?;

    let random = |rows, columns| Tensor::randn([rows, columns], tch::kind::FLOAT_CPU);
    for (out, inputs) in [(960, 576), (3072, 576), (576, 1536)] {
        let x = random(tokens, inputs);
        let weight = random(out, inputs);
        let d_y = random(tokens, out);
        for (name, a, b) in
            [("output", &x, &weight.tr()), ("input's gradient", &d_y, &weight), ("weight's gradient", &d_y.tr(), &x)]
        {
            let mut sum = a.mm(b);
            let mut speed = |product: &dyn Fn(&mut Tensor)| {
                let start = Instant::now();
                product(&mut sum);
                (2 * tokens * out * inputs) as f64 / start.elapsed().as_secs_f64() / 1e9
            };

            let mut library = 0f64;
            let mut ours = 0f64;
            for _ in 0..REPEATS {
                library = library.max(speed(&|sum| drop(sum.addmm_(a, b))));
                ours = ours.max(speed(&|sum| add_product(sum, a, b)));
            }
            println!("{out:4} × {inputs:4} {name:18} libtorch {library:6.1}  ours {ours:6.1}  {:.2}", ours / library);
        }
    }
    Ok(())
}
