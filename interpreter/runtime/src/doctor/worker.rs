//! The process that runs checks: it compares each kernel with its fallback, and times both.

use std::path::Path;
use std::time::Instant;

use rlhf_kernels::{FastPath, cuda};
use rlhf_plan::doctor::{self, DoctorJob, Finding, Verdict};
use rlhf_plan::job::Event;
use tch::{Device, Kind, Tensor};

use super::checks::{CHECKS, Check, Taken};
use super::subject::{Case, Subject, is_emulated};
use crate::device;
use crate::events::emit;
use crate::fault::{Result, guarded};
use crate::model::Config;

/// The factor by which a fallback must be faster to be taken, so that noise decides nothing.
pub(super) const MARGIN: f64 = 1.1;
/// Repetitions of a measurement at most.
const REPETITIONS: usize = 10;
/// Seconds after which no repetition begins.
const LONG: f64 = 0.05;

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
        subjects.push(Subject::new(Config::load(Path::new(directory))?, *dtype, device));
    }
    let _no_grad = tch::no_grad_guard();
    let all = (0..CHECKS.len()).flat_map(|index| subjects.iter().map(move |subject| (index, subject)));
    let mut findings = job.done.clone();
    for (index, subject) in all.skip(findings.len()) {
        enable_checked(&CHECKS[..index], &findings);
        let check = &CHECKS[index];
        let mut finding = Finding {
            check: check.name.into(),
            fast_path: Some(check.path.name().into()),
            subject: subject.label(),
            ..Finding::default()
        };
        let is_timed = !is_emulated(device) && (!job.is_short || check.taken == Taken::IfFaster);
        let done = guarded(|| {
            let cases = compare(check, subject, &mut finding)?;
            match cases.filter(|_| is_timed && finding.verdict == Verdict::Agrees) {
                Some(cases) => time(check, cases, device, &mut finding),
                None => Ok(()),
            }
        });
        if let Err(fault) = done {
            if fault.is_out_of_memory() {
                finding.verdict = Verdict::Unchecked;
            }
            emit(Event::Checking(finding.clone()));
            // An error of the context stays, so the next check needs a new process.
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

/// Runs the fallback and then the kernel. Returns their cases, unless the model has no use for the kernel.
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
    let Some((fallback, expected, shared)) = first_run(finding)? else {
        finding.verdict = Verdict::Unused;
        return Ok(None);
    };
    check.path.enable();
    finding.verdict = Verdict::Failed;
    let Some((kernel, outputs, launched)) = first_run(finding)? else {
        finding.verdict = Verdict::Unused;
        return Ok(None);
    };
    finding.kernels = launched.difference(&shared).map(|name| name.to_string()).collect();
    finding.bytes = kernel.bytes.map(|bytes| bytes as u64);
    finding.error = largest_error(&outputs, &expected);
    let is_usable = |t: &Tensor| !t.is_floating_point() || largest(t) > 0.0 && largest(t).is_finite();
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
    pairs.try_fold(0.0, |worst: f64, (ours, expected)| {
        let error = if expected.is_floating_point() {
            largest(&(ours.to_kind(Kind::Float) - expected)) / largest(expected)
        } else {
            f64::from(u8::from(!ours.equal(expected)))
        };
        error.is_finite().then(|| worst.max(error))
    })
}

fn largest(tensor: &Tensor) -> f64 {
    tensor.abs().max().double_value(&[])
}

fn time(check: &Check, [mut fallback, mut kernel]: [Case; 2], device: Device, finding: &mut Finding) -> Result<()> {
    let verdict = std::mem::replace(&mut finding.verdict, Verdict::Failed);
    let seconds = least_seconds(device, &mut kernel.run)?;
    finding.verdict = verdict;
    emit(Event::Checking(finding.clone()));
    check.path.disable();
    let fallback_seconds = least_seconds(device, &mut fallback.run)?;
    (finding.seconds, finding.fallback_seconds) = (Some(seconds), Some(fallback_seconds));
    if verdict == Verdict::Agrees && check.taken == Taken::IfFaster && fallback_seconds * MARGIN < seconds {
        finding.verdict = Verdict::Slower;
    }
    Ok(())
}

/// The shortest of some repetitions: other load only ever adds time.
fn least_seconds<T>(device: Device, mut work: impl FnMut() -> Result<T>) -> Result<f64> {
    let (begin, mut least) = (Instant::now(), f64::INFINITY);
    for _ in 0..REPETITIONS {
        let start = Instant::now();
        work()?;
        device::settle(device)?;
        least = least.min(start.elapsed().as_secs_f64());
        if begin.elapsed().as_secs_f64() > LONG {
            break;
        }
    }
    Ok(least)
}
