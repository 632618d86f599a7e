//! The EMA of a model's weights: small updates accumulate, in bf16 too.

use rlhf_runtime::model::{Dtype, Ema, Model};
use tch::Kind;

use super::{Outcome, folder};

#[test]
fn ema_of_many_small_steps_matches_the_closed_form() -> Outcome {
    for (dtype, tolerance) in [(Dtype::F32, 1e-5), (Dtype::Bf16, 5e-3)] {
        let followed = Model::load(&folder("mistral"), dtype)?;
        let model = followed.snapshot();
        let start = model.flat().to_kind(Kind::Double);
        let mut toward = followed.flat().to_kind(Kind::Float);
        let _ = toward.g_add_scalar_(1.0);

        let mut average = Ema::new(&model);
        for _ in 0..500 {
            average.step(&model, &toward, 1e-3);
        }

        let fraction = 1.0 - (1.0 - 1e-3f64).powi(500);
        let expected = &start + (toward.to_kind(Kind::Double) - &start) * fraction;
        let error = (model.flat().to_kind(Kind::Double) - &expected).abs().max().double_value(&[]);
        assert!(error < tolerance, "{dtype:?}: {error:e}");
    }
    Ok(())
}

#[test]
fn ema_with_rate_one_copies_the_weights() -> Outcome {
    let followed = Model::load(&folder("mistral"), Dtype::F32)?;
    let model = followed.snapshot();
    let mut toward = followed.flat().copy();
    let _ = toward.g_mul_scalar_(3.0);
    Ema::new(&model).step(&model, &toward, 1.0);
    assert!(model.flat().equal(&toward));
    Ok(())
}
