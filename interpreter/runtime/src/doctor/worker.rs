//! The process that runs checks: it compares each kernel with its fallback, and times both.
//!
//! A check may crash this process. So before each risky step it emits `Event::Checking` with the finding that the
//! supervisor is to record if no further event arrives. That is why a verdict is set to `Failed` before a kernel runs.

use std::path::Path;

use rlhf_formats::doctor::{self, DoctorJob, Finding, Flops, Verdict};
use rlhf_kernels::{FastPath, cuda};
use rlhf_plan::job::Event;
use tch::{Device, Kind, Tensor};

use super::checks::{Adoption, CHECKS, Check};
use super::subject::{Case, Subject, is_emulated};
use super::timing::CaseTimer;
use crate::device;
use crate::events::emit;
use crate::fault::{Result, guarded};
use crate::model::Config;

/// The factor by which a fallback must be faster to be taken, so that noise decides nothing.
pub(super) const MARGIN: f64 = 1.1;

/// Variable by which a test has an emulated GPU timed like a real one.
const TEST_TIMED: &str = "RLHF_TEST_TIMED";

/// Runs the checks that the job on standard input has not done yet.
pub fn work() -> Result<()> {
    let job: DoctorJob = serde_json::from_reader(std::io::stdin()).map_err(std::io::Error::from)?;
    device::set_threads(job.threads)?;
    let device = match device::first(job.device)? {
        Device::Cpu => Device::Cpu,
        _ => Device::Cuda(job.gpu),
    };
    // If libtorch cannot compute here at all, no kernel is to blame.
    let _ = Tensor::f_ones([1], (Kind::Float, device))?.f_double_value(&[0])?;

    let mut subjects = vec![];
    for (directory, dtype) in &job.models {
        subjects.extend(Subject::by_head_size(Config::load(Path::new(directory))?, *dtype, device));
    }

    let has_real_speed = !is_emulated(device) || std::env::var_os(TEST_TIMED).is_some();
    let _no_grad = tch::no_grad_guard();
    let schedule = (0..CHECKS.len()).flat_map(|index| subjects.iter().map(move |subject| (index, subject)));
    let mut findings = job.done.clone();
    for (index, subject) in schedule.skip(findings.len()) {
        enable_checked(&CHECKS[..index], &findings);
        let check = &CHECKS[index];
        let mut finding = Finding {
            check: check.name.into(),
            fast_path: Some(check.path.name().into()),
            subject: subject.label(),
            ..Finding::default()
        };

        let is_timed = has_real_speed && (!job.is_short || check.adoption == Adoption::IfFaster);
        let outcome = guarded(|| {
            let cases = compare(check, subject, &mut finding)?;
            match cases {
                Some(cases) if is_timed && finding.verdict == Verdict::Agrees => {
                    time(check, cases, &CaseTimer::new(&job, device)?, &mut finding)
                }
                _ => Ok(()),
            }
        });
        if let Err(fault) = outcome {
            if fault.is_out_of_memory() {
                finding.verdict = Verdict::Unchecked;
            }
            emit(Event::Checking(finding.clone()));
            // An error of the CUDA context is sticky, so the next check needs a new process.
            device::settle(device).map_err(|_| fault.clone())?;
            finding = finding.because(fault.to_string());
        }

        emit(Event::Checked(finding.clone()));
        findings.push(finding);
    }
    Ok(())
}

/// Enables the fast paths that have passed the `earlier` checks, and no others.
fn enable_checked(earlier: &[Check], findings: &[Finding]) {
    let replaced = doctor::fallbacks(findings);
    FastPath::ALL.iter().for_each(|path| path.disable());
    let paths = earlier.iter().map(|check| check.path);
    paths.filter(|path| !replaced.contains_key(path.name())).for_each(FastPath::enable);
}

/// Runs the fallback and then the kernel, and writes to `finding` whether their results agree. Returns the cases
/// `[fallback, kernel]` for timing; none if the model does not use the kernel.
fn compare<'s>(check: &Check, subject: &'s Subject, finding: &mut Finding) -> Result<Option<[Case<'s>; 2]>> {
    let first_run = |finding: &Finding| {
        emit(Event::Checking(finding.clone()));
        subject.restart_random();
        let (outputs, kernels) = cuda::launched_by(|| -> Result<_> {
            let Some(mut case) = (check.case)(subject)? else {
                return Ok(None);
            };
            let outputs = (case.run)()?;
            device::settle(subject.device)?;
            Ok(Some((case, outputs)))
        });
        outputs.map(|outputs| outputs.map(|(case, outputs)| (case, outputs, kernels)))
    };

    check.path.disable();
    let Some((fallback, expected, fallback_kernels)) = first_run(finding)? else {
        finding.verdict = Verdict::Unused;
        return Ok(None);
    };

    check.path.enable();
    finding.verdict = Verdict::Failed;
    let Some((kernel, outputs, launched)) = first_run(finding)? else {
        finding.verdict = Verdict::Unused;
        return Ok(None);
    };

    finding.kernels = launched.difference(&fallback_kernels).map(|name| name.to_string()).collect();
    finding.bytes = kernel.bytes.map(|bytes| bytes as u64);
    finding.flops = kernel.flops.map(|count| Flops { count: count as u64, dtype: subject.declared_dtype });
    finding.error = largest_error(&outputs, &expected);
    let is_usable = |tensor: &Tensor| {
        !tensor.is_floating_point() || max_magnitude(tensor) > 0.0 && max_magnitude(tensor).is_finite()
    };
    finding.verdict = match finding.error {
        _ if !expected.iter().all(is_usable) => {
            finding.detail = Some("the fallback's results are zero or not finite".into());
            Verdict::Unchecked
        }
        Some(error) if error <= kernel.tolerance => Verdict::Agrees,
        _ => Verdict::Disagrees,
    };
    Ok(Some([fallback, kernel]))
}

/// The largest difference of any output, relative to its largest expected magnitude; none if one is not finite. Integers that
/// differ count as 1.
fn largest_error(outputs: &[Tensor], expected: &[Tensor]) -> Option<f64> {
    let mut pairs = outputs.iter().zip(expected);
    pairs.try_fold(0.0, |worst: f64, (output, expected)| {
        let error = if expected.is_floating_point() {
            max_magnitude(&(output.to_kind(Kind::Float) - expected)) / max_magnitude(expected)
        } else {
            f64::from(u8::from(!output.equal(expected)))
        };
        error.is_finite().then(|| worst.max(error))
    })
}

fn max_magnitude(tensor: &Tensor) -> f64 {
    tensor.abs().max().double_value(&[])
}

/// Writes the times of both cases to `finding`. A kernel that is adopted only if faster may get the verdict `Slower`.
fn time(check: &Check, [mut fallback, mut kernel]: [Case; 2], timer: &CaseTimer, finding: &mut Finding) -> Result<()> {
    // If timing the kernel returns an error, the verdict stays `Failed`.
    let verdict = std::mem::replace(&mut finding.verdict, Verdict::Failed);
    let seconds = timer.best_seconds(&mut kernel)?;
    finding.verdict = verdict;
    emit(Event::Checking(finding.clone()));

    check.path.disable();
    let fallback_seconds = timer.best_seconds(&mut fallback)?;

    finding.seconds = Some(seconds);
    finding.fallback_seconds = Some(fallback_seconds);
    if verdict == Verdict::Agrees && check.adoption == Adoption::IfFaster && fallback_seconds * MARGIN < seconds {
        finding.verdict = Verdict::Slower;
    }
    Ok(())
}
