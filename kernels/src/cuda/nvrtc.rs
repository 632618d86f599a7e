//! NVRTC, NVIDIA's compiler as a library.
//!
//! cudarc binds it too, but opens `libnvrtc.so` first. PyTorch's packages do not have that name, so it finds a toolkit of the
//! system, which may be newer than the driver.

use std::ffi::{CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::OnceLock;

use libloading::Library;

use super::driver;
use crate::{KernelError, KernelErrorKind};

type NvrtcProgram = *mut c_void;
type Texts = *const *const c_char;

/// Output of a compilation.
#[derive(Clone, Copy)]
pub(super) enum Artifact {
    Ptx,
    Cubin,
    Log,
}

pub(super) struct Nvrtc(Library);

/// The version of NVRTC, major and minor, or the reason why there is none.
pub fn version() -> Result<(i32, i32), KernelError> {
    let version = Nvrtc::open()?.version();
    version.ok_or_else(|| KernelError::unsupported("NVRTC does not report its version"))
}

impl Nvrtc {
    /// Loads the newest major version that the driver supports.
    pub(super) fn open() -> Result<&'static Nvrtc, KernelError> {
        static OPEN: OnceLock<Result<Nvrtc, KernelError>> = OnceLock::new();
        let open = OPEN.get_or_init(|| {
            let newest = driver::version().map_or(13, |(major, _)| major);
            let mut names = (12..=newest).rev().map(|major| format!("libnvrtc.so.{major}"));
            // SAFETY: NVIDIA's library runs nothing on loading that depends on this process.
            let library = names.find_map(|name| unsafe { Library::new(name.as_str()) }.ok());
            library.map(Nvrtc).ok_or_else(|| {
                KernelError::unsupported(format!(
                    "NVRTC, the compiler of CUDA kernels, was not found: libnvrtc.so.{newest} comes with PyTorch's wheels \
                     for CUDA and with CUDA's toolkit; set RLHF_CUDA or LD_LIBRARY_PATH to its folder"
                ))
            })
        });
        open.as_ref().map_err(Clone::clone)
    }

    pub(super) fn version(&self) -> Option<(c_int, c_int)> {
        let mut major = 0;
        let mut minor = 0;
        // SAFETY: the signature is that of nvrtc.h.
        unsafe {
            let version: unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int = self.function("nvrtcVersion").ok()?;
            (version(&mut major, &mut minor) == 0).then_some((major, minor))
        }
    }

    /// Compiles a source; the error includes the compiler's log.
    pub(super) fn compile(
        &self,
        name: &str,
        text: &str,
        options: &[String],
        output: Artifact,
    ) -> Result<Vec<u8>, KernelError> {
        let c_text = |text: &str| CString::new(text).map_err(|e| KernelError::invalid(format!("{name}: {e}")));
        let c_name = c_text(name)?;
        let text = c_text(text)?;
        let options: Vec<CString> = options.iter().map(|option| c_text(option)).collect::<Result<_, _>>()?;
        let pointers: Vec<*const c_char> = options.iter().map(|option| option.as_ptr()).collect();
        // SAFETY: the signatures are those of nvrtc.h, and all strings outlive the program, which is destroyed here.
        unsafe {
            let create: unsafe extern "C" fn(
                *mut NvrtcProgram,
                *const c_char,
                *const c_char,
                c_int,
                Texts,
                Texts,
            ) -> c_int = self.function("nvrtcCreateProgram")?;
            let compile: unsafe extern "C" fn(NvrtcProgram, c_int, Texts) -> c_int =
                self.function("nvrtcCompileProgram")?;
            let destroy: unsafe extern "C" fn(*mut NvrtcProgram) -> c_int = self.function("nvrtcDestroyProgram")?;

            let mut program = null_mut();
            check_status(create(&mut program, text.as_ptr(), c_name.as_ptr(), 0, null(), null()))?;
            let artifact = match check_status(compile(program, pointers.len() as c_int, pointers.as_ptr())) {
                Ok(()) => self.read_artifact(program, output),
                Err(error) => {
                    let log = self.read_artifact(program, Artifact::Log).unwrap_or_default();
                    Err(KernelError::unsupported(format!(
                        "{name}: {error}\n{}",
                        String::from_utf8_lossy(&log).trim_end_matches('\0')
                    )))
                }
            };
            destroy(&mut program);
            artifact
        }
    }

    /// Copies an output of a compilation out of NVRTC.
    ///
    /// # Safety
    /// The program was created and is not destroyed.
    unsafe fn read_artifact(&self, program: NvrtcProgram, output: Artifact) -> Result<Vec<u8>, KernelError> {
        let name = match output {
            Artifact::Ptx => "nvrtcGetPTX",
            Artifact::Cubin => "nvrtcGetCUBIN",
            Artifact::Log => "nvrtcGetProgramLog",
        };
        // SAFETY: the signatures are those of nvrtc.h, and the buffer has the size that NVRTC asks for.
        unsafe {
            let size: unsafe extern "C" fn(NvrtcProgram, *mut usize) -> c_int =
                self.function(&format!("{name}Size"))?;
            let get: unsafe extern "C" fn(NvrtcProgram, *mut u8) -> c_int = self.function(name)?;

            let mut length = 0;
            check_status(size(program, &mut length))?;
            let mut bytes = vec![0; length];
            check_status(get(program, bytes.as_mut_ptr()))?;
            Ok(bytes)
        }
    }

    /// Looks up a function of the library.
    ///
    /// # Safety
    /// `F` is the function's type.
    unsafe fn function<F: Copy>(&self, name: &str) -> Result<F, KernelError> {
        // SAFETY: by the caller's promise; the library is never closed.
        let symbol = unsafe { self.0.get::<F>(name) };
        symbol.map(|symbol| *symbol).map_err(|e| KernelError::unsupported(format!("NVRTC has no {name}: {e}")))
    }
}

fn check_status(result: c_int) -> Result<(), KernelError> {
    match result {
        0 => Ok(()),
        code => Err(KernelError { kind: KernelErrorKind::Backend, message: format!("NVRTC fails with error {code}") }),
    }
}
