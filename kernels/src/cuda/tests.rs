//! Compilation of every CUDA source, launch arguments, and the shared device functions, and the emulator's own checks.

use half::{bf16, f16};
use tch::{Device, Kind, Tensor};

use super::host::Host;
use super::test_device::{device, machine, to_vec, tolerance, upload, zeros};
use super::*;
use crate::KernelError;
use crate::philox::Stream;
use crate::variant::trials::{assert_near, numbers};

#[test]
fn emulator_includes_every_source() {
    for source in SOURCES {
        let line = format!("#include \"../{}\"", source.path);
        assert!(include_str!("host.cpp").contains(&line), "kernels/src/cuda/host.cpp needs `{line}`");
    }
}

// PyTorch for macOS comes without NVRTC.
#[cfg(not(target_os = "macos"))]
#[test]
fn slow_every_source_compiles_without_spills_from_t4_to_rtx_5090() {
    use rayon::prelude::*;
    // NVRTC's front end is the slower half, and makes the same PTX within each of these families.
    let families: [&[(i32, i32)]; 3] = [&[(7, 5)], &[(8, 0), (8, 9), (9, 0)], &[(10, 0), (12, 0)]];
    let cases = SOURCES.iter().flat_map(|source| families.map(|family| (source, family)));
    cases.par_bridge().for_each(|(source, family)| {
        let ptx = ptx(source, family[0]).unwrap_or_else(|error| panic!("{error}"));
        let target = format!(".target sm_{}{}", family[0].0, family[0].1);
        assert!(ptx.contains(&target), "{}: {ptx}", source.path);

        let kernels = source.text.matches("\nKERNEL(").count();
        assert!(kernels > 0, "{} has no kernel", source.path);
        assert_eq!(ptx.matches(".entry ").count(), kernels, "{}", source.path);
        // Arrays that are not in registers are in local memory, which is hundreds of times slower.
        assert!(!ptx.contains(".local "), "{} has arrays in memory", source.path);

        for capability in family {
            let report = assemble(&ptx, *capability);
            println!("{report}");
            // Older GPUs load these kernels, and never launch them.
            if *capability < (8, 0) && source.path == "delta/fused.cu" {
                continue;
            }
            let clean = report.matches(" 0 bytes spill stores, 0 bytes spill loads").count();
            assert!(clean >= kernels && clean == report.matches("spill stores").count(), "{report}");
        }
    });
}

/// Assembles a cubin with the `ptxas` for CUDA 13 that Triton installs beside PyTorch, and returns its register report.
#[cfg(not(target_os = "macos"))]
fn assemble(ptx: &str, (major, minor): (i32, i32)) -> String {
    let folder = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(folder.path().join("kernel.ptx"), ptx).expect("a file");
    let torch = std::env::var("LIBTORCH").expect("./test sets it");
    let output = std::process::Command::new(format!("{torch}/../triton/backends/nvidia/bin/ptxas-blackwell"))
        .args(["-v", "--fmad=false", &format!("-arch=sm_{major}{minor}"), "kernel.ptx", "-o", "kernel.cubin"])
        .current_dir(folder.path())
        .output()
        .expect("ptxas starts");

    let report = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{report}");
    report
}

#[cfg(not(target_os = "macos"))]
#[test]
fn cubin_is_cached_unless_file_is_damaged() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let compile = |capability| cubin(&sources::NORM, capability, Some(folder.path()));
    let code = compile((8, 0))?;
    assert!(code.starts_with(b"\x7fELF"));

    let path = std::fs::read_dir(folder.path())?.next().ok_or("nothing is kept")??.path();
    std::fs::write(&path, [*b"kept", crc32fast::hash(b"kept").to_le_bytes()].concat())?;
    assert_eq!(compile((8, 0))?, b"kept");
    assert!(compile((10, 0))?.starts_with(b"\x7fELF"));

    std::fs::write(&path, &code[..100])?;
    assert!(compile((8, 0))? == code);
    Ok(())
}

#[cfg(not(target_os = "macos"))]
#[test]
fn ptx_error_names_source_line() {
    let source = Source {
        path: "wrong/kernel.cu",
        text: "#include \"../cuda/device.h\"\n\nKERNEL(wrong, 32, u64) { return missing; }\n",
    };
    let error = ptx(&source, (8, 0)).expect_err("it has a mistake").message;
    assert!(error.contains("kernel.cu(3)") && error.contains("missing"), "{error}");
}

#[test]
fn grid_rejects_sizes_beyond_cuda_limits() {
    assert_eq!(grid([7, 1, 65_535]), Some([7, 1, 65_535]));
    assert_eq!(grid([1 << 31, 1, 1]), None);
    assert_eq!(grid([1, 65_536, 1]), None);
}

const SOURCE: Source = Source { path: "cuda/tests.cu", text: include_str!("tests.cu") };

const fn kernel(name: &'static str, threads: u32) -> Kernel {
    SOURCE.kernel(name, threads)
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Conversion {
    from: Floats,
    to: Floats,
    count: i64,
}

/// Applies an element-wise kernel.
fn map_elements(name: &'static str, from: &Tensor, to: Kind) -> Result<Tensor, KernelError> {
    let from = upload(from);
    let mut out = zeros(&from.size(), to);
    let numbers = Conversion {
        from: Span::<Real>::of(&from)?.floats(),
        to: Out::<Real>::of(&mut out)?.floats(),
        count: from.numel() as i64,
    };
    // SAFETY: the struct mirrors the kernel's, and both tensors have `count` elements.
    unsafe { launch(&machine(), &kernel(name, 32), [1, 1, 1], &numbers) }?;
    Ok(out)
}

fn same_bits(a: f32, b: f32) -> bool {
    a.to_bits() == b.to_bits() || a.is_nan() && b.is_nan()
}

#[test]
fn device_conversion_round_trips_every_f16_and_bf16() -> Result<(), KernelError> {
    let bit_patterns: Vec<i16> = (i16::MIN..=i16::MAX).collect();
    for kind in [Kind::Half, Kind::BFloat16] {
        let halves = Tensor::from_slice(&bit_patterns).view_dtype(kind);
        let read = map_elements("tests_convert", &halves, Kind::Float)?;
        for (bits, ours) in bit_patterns.iter().zip(to_vec(&read)) {
            let exact = match kind {
                Kind::Half => f16::from_bits(*bits as u16).to_f32(),
                _ => bf16::from_bits(*bits as u16).to_f32(),
            };
            assert!(same_bits(ours, exact), "{kind:?} {bits:#x}: {ours} is not {exact}");
        }

        let written = map_elements("tests_convert", &read, kind)?;
        let pairs = to_vec(&written).into_iter().zip(to_vec(&read));
        assert!(pairs.into_iter().all(|(a, b)| same_bits(a, b)), "{kind:?}");
    }
    Ok(())
}

#[test]
fn device_conversion_rounds_f32_to_nearest() -> Result<(), KernelError> {
    // All exponents, with mantissas at and beside the midpoint between two half-precision values.
    let fractions = [0, 1, 0xfff, 0x1000, 0x1001, 0x2fff, 0x3000, 0x3001, 0x7fff, 0x8000, 0x8001, 0x18000, 0x7fffff];
    let numbers = (0..512u32).flat_map(|top| fractions.map(|rest| f32::from_bits(top << 23 | rest)));
    let numbers: Vec<f32> = numbers.collect();
    let tensor = Tensor::from_slice(&numbers);

    for kind in [Kind::Half, Kind::BFloat16] {
        let rounded = to_vec(&map_elements("tests_convert", &tensor, kind)?);
        for (x, ours) in numbers.iter().zip(rounded) {
            let exact = match kind {
                Kind::Half => f16::from_f32(*x).to_f32(),
                _ => bf16::from_f32(*x).to_f32(),
            };
            assert!(same_bits(ours, exact), "{kind:?} of {x:e}: {ours:e} is not {exact:e}");
        }
    }
    Ok(())
}

#[test]
fn device_exp_matches_cpu() -> Result<(), KernelError> {
    let mut numbers: Vec<f32> = (0..40_000).map(|i| i as f32 * 0.0043 - 88.0).collect();
    numbers.extend([f32::NEG_INFINITY, -1e30, -0.0]);
    let ours = to_vec(&map_elements("tests_exponential", &Tensor::from_slice(&numbers), Kind::Float)?);
    for (x, ours) in numbers.iter().zip(ours).filter(|(x, _)| **x < 88.0) {
        assert_eq!(ours, crate::math::exp::<true>(*x), "exp({x})");
    }
    Ok(())
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Uniforms {
    to: u64,
    count: i64,
    row: u64,
    key: [u32; 2],
}

#[test]
fn device_philox_matches_cpu() -> Result<(), KernelError> {
    let stream = Stream::new(3, 4, 5);
    let row = 1 << 40 | 77;
    let mut out = zeros(&[500], Kind::Double);
    let uniforms = Uniforms { to: Out::<f64>::of(&mut out)?.start(), count: 500, row, key: stream.key() };
    // SAFETY: the struct mirrors the kernel's, and the tensor has `count` elements.
    unsafe { launch(&machine(), &kernel("tests_uniform", 32), [1, 1, 1], &uniforms) }?;

    for i in 0..500u32 {
        assert_eq!(out.double_value(&[i64::from(i)]), stream.uniform(row, i, i * i));
    }
    Ok(())
}

#[test]
fn emulator_reports_missed_barrier_and_recovers() {
    // SAFETY: the kernel takes a number.
    let run = |missing: u64| unsafe { launch(&Host, &kernel("tests_astray", 64), [2, 1, 1], &missing) };
    assert!(run(40).is_err());
    assert_eq!(run(64), Ok(()));
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Product {
    a: u64,
    b: u64,
    c: u64,
    pending: i64,
}

/// `a` times `b` transposed, then `a` times `b`, of 16 × 16 bf16 matrices that are on the machine's device.
fn products(
    machine: &impl Machine,
    shared_bytes: usize,
    [a, b]: &[Tensor; 2],
    pending: i64,
) -> Result<Tensor, KernelError> {
    let c = Tensor::zeros([2, 16, 16], (Kind::Float, a.device()));
    let [a, b, out] = [a, b, &c].map(|tensor| tensor.data_ptr() as u64);
    let product = Product { a, b, c: out, pending };
    // SAFETY: the struct mirrors the kernel's, and the tensors are where it runs.
    unsafe { launch(machine, &kernel("tests_product", 32).with_shared(shared_bytes), [1, 1, 1], &product) }?;
    Ok(c)
}

#[test]
fn tensor_cores_multiply_plain_and_transposed_tiles() -> Result<(), KernelError> {
    let [a, b] = [1, 2].map(|seed| numbers(seed, &[16, 16]));
    let expected = Tensor::stack(&[a.matmul(&b.tr()), a.matmul(&b)], 0);
    let factors = [a, b].map(|matrix| matrix.to_kind(Kind::BFloat16).to_device(device()));
    assert_near(&products(&machine(), 1024, &factors, 0)?, &expected, tolerance(1e-6, 4e-6));
    Ok(())
}

#[test]
fn emulator_reports_unfinished_async_copies_and_too_little_shared_memory() -> Result<(), KernelError> {
    let factors = [(); 2].map(|()| Tensor::ones([16, 16], (Kind::BFloat16, Device::Cpu)));
    let early = products(&Host, 1024, &factors, 1)?;
    assert_eq!(early.isnan().all().int64_value(&[]), 1);
    assert!(products(&Host, 1008, &factors, 0).is_err());
    Ok(())
}
