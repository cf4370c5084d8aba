//! Loads libdpdk at run time.
//!
//! libdpdk's inline functions read its variables, some of them thread-local, so the dynamic loader must link them. The
//! shim is therefore a shared library that depends on libdpdk. It is embedded here and loaded from a file in memory, so
//! a program remains one file.

use core::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{FromRawFd as _, IntoRawFd as _};
use std::sync::OnceLock;

use crate::Functions;

const SHIM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/shim.so"));

/// Version of libdpdk that the shim was compiled with.
const VERSION: &str = env!("DPDK_VERSION");

const MFD_CLOEXEC: c_uint = 1;
const RTLD_NOW: c_int = 2;

unsafe extern "C" {
    fn memfd_create(name: *const c_char, flags: c_uint) -> c_int;
    fn dlopen(path: *const c_char, flags: c_int) -> *mut c_void;
    fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    fn dlerror() -> *const c_char;
}

static LOADED: OnceLock<Result<Functions, String>> = OnceLock::new();

/// Loads libdpdk, once per process. Does not start it.
///
/// # Errors
/// If this machine lacks the version of libdpdk that the program was built with. The text names that version.
pub fn load() -> Result<(), &'static str> {
    LOADED.get_or_init(open).as_ref().map(|_| ()).map_err(String::as_str)
}

#[inline]
pub(crate) fn loaded() -> &'static Functions {
    LOADED.get_or_init(open).as_ref().expect("libdpdk must be installed")
}

fn open() -> Result<Functions, String> {
    let failed = |why: String| format!("cannot load the libraries of DPDK {VERSION}: {why}");
    // The libraries are compiled for such processors, and their constructors run when they are loaded.
    #[cfg(target_arch = "x86_64")]
    if !std::arch::is_x86_feature_detected!("sse4.2") {
        return Err(failed("this processor lacks SSE4.2".to_owned()));
    }
    let path = write_to_memory(SHIM).map_err(|error| failed(format!("no file in memory: {error}")))?;
    // SAFETY: the path ends with a zero byte. The constructors of libdpdk only register its parts.
    let library = unsafe { dlopen(path.as_ptr(), RTLD_NOW) };
    if library.is_null() {
        return Err(failed(loader_error()));
    }
    Functions::find(&Library(library)).map_err(failed)
}

/// Returns the path of a new file in memory. It stays open, because the loader identifies a library by its path.
fn write_to_memory(bytes: &[u8]) -> io::Result<CString> {
    // SAFETY: the name ends with a zero byte.
    let descriptor = unsafe { memfd_create(c"plimsoll-dpdk-shim".as_ptr(), MFD_CLOEXEC) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    let mut file = unsafe { File::from_raw_fd(descriptor) };
    file.write_all(bytes)?;
    Ok(CString::new(format!("/proc/self/fd/{}", file.into_raw_fd()))?)
}

fn loader_error() -> String {
    // SAFETY: takes no argument.
    let text = unsafe { dlerror() };
    if text.is_null() {
        return "the loader gives no reason".to_owned();
    }
    // SAFETY: a string of this thread, valid until its next call of the loader.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

/// The shim and the libraries that it depends on. They are never unloaded.
pub(crate) struct Library(*mut c_void);

impl Library {
    /// Returns the address of a function. `name` ends with a zero byte.
    pub(crate) fn find(&self, name: &str) -> Result<*mut c_void, String> {
        let name = CStr::from_bytes_with_nul(name.as_bytes()).map_err(|error| error.to_string())?;
        // SAFETY: the library is loaded, and the name ends with a zero byte.
        let address = unsafe { dlsym(self.0, name.as_ptr()) };
        if address.is_null() { Err(loader_error()) } else { Ok(address) }
    }
}

/// Declares functions as an `extern` block does. Each calls the function of that name in the loaded libraries.
macro_rules! functions {
    ($($(#[$doc:meta])* pub fn $name:ident($($argument:ident: $kind:ty),* $(,)?) $(-> $result:ty)?;)*) => {
        struct Functions {
            $($name: unsafe extern "C" fn($($kind),*) $(-> $result)?,)*
        }

        impl Functions {
            fn find(library: &load::Library) -> Result<Functions, String> {
                Ok(Functions {
                    $($name: {
                        let address = library.find(concat!(stringify!($name), "\0"))?;
                        // SAFETY: the address is not null, and the declaration has the function's signature.
                        unsafe {
                            core::mem::transmute::<*mut c_void, unsafe extern "C" fn($($kind),*) $(-> $result)?>(address)
                        }
                    },)*
                })
            }
        }

        $(
            $(#[$doc])*
            ///
            /// # Safety
            /// As for the C function: pointers are valid, and libdpdk is in the state that the function needs.
            #[inline]
            pub unsafe fn $name($($argument: $kind),*) $(-> $result)? {
                // SAFETY: the caller keeps the contract of the C function.
                unsafe { (load::loaded().$name)($($argument),*) }
            }
        )*
    };
}

pub(crate) use functions;
