//! The declarations of `rdma-sys`, with the functions of libibverbs looked up at run time.
//!
//! Each function here hides the declaration of the same name. With the feature `optional-libraries` the program then
//! has no reference to the library, and a machine without it still runs the other links. Posting and polling need no
//! entry: as in C, they call the device's driver through its context.
#![allow(unsafe_code, reason = "loads a library, and calls it")]

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::sync::OnceLock;

pub(super) use rdma_sys::*;

const FILE: &CStr = c"libibverbs.so.1";

static LIBRARY: OnceLock<Result<Library, String>> = OnceLock::new();

/// Loads the library, once. It stays loaded. Call it before any other function of this module.
pub(super) fn load() -> Result<(), String> {
    // This reference makes the library a dependency of the program, which `ldd` and packaging tools then find.
    #[cfg(not(feature = "optional-libraries"))]
    std::hint::black_box(rdma_sys::ibv_get_device_list as *const c_void);
    LIBRARY.get_or_init(|| Library::open(FILE)).as_ref().map(drop).map_err(String::clone)
}

fn library() -> &'static Library {
    LIBRARY.get().and_then(|loaded| loaded.as_ref().ok()).expect("devices are listed first, which loads the library")
}

/// Returns the result of a call of the loader, or the loader's error if it is null.
fn loaded(result: *mut c_void) -> Result<*mut c_void, String> {
    if !result.is_null() {
        return Ok(result);
    }
    // SAFETY: the text is null, or ends with a zero and lives until this thread calls the loader again.
    let text = unsafe { libc::dlerror().as_ref().map(|text| CStr::from_ptr(text).to_string_lossy().into_owned()) };
    Err(text.unwrap_or_else(|| "the loader gives no reason".to_owned()))
}

macro_rules! functions {
    ($(fn $name:ident($($argument:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {
        struct Library {
            $($name: unsafe extern "C" fn($($kind),*) $(-> $result)?,)*
        }

        impl Library {
            fn open(file: &CStr) -> Result<Library, String> {
                // SAFETY: the name ends with a zero, and the initialisers of libibverbs may run on any thread.
                let handle = loaded(unsafe { libc::dlopen(file.as_ptr(), libc::RTLD_NOW) })?;
                Ok(Library {
                    $($name: {
                        let name = concat!(stringify!($name), "\0");
                        // SAFETY: the library is open, and the name ends with a zero.
                        let address = loaded(unsafe { libc::dlsym(handle, name.as_ptr().cast()) })?;
                        // SAFETY: the constant below proves that the header declares the function with this type.
                        unsafe {
                            std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($kind),*) $(-> $result)?>(address)
                        }
                    },)*
                })
            }
        }

        $(
            const _: unsafe extern "C" fn($($kind),*) $(-> $result)? = rdma_sys::$name;

            pub(super) unsafe fn $name($($argument: $kind),*) $(-> $result)? {
                // SAFETY: the caller meets the requirements of the library's function.
                unsafe { (library().$name)($($argument),*) }
            }
        )*
    };
}

functions! {
    fn ibv_get_device_list(count: *mut c_int) -> *mut *mut ibv_device;
    fn ibv_free_device_list(list: *mut *mut ibv_device);
    fn ibv_get_device_name(device: *mut ibv_device) -> *const c_char;
    fn ibv_open_device(device: *mut ibv_device) -> *mut ibv_context;
    fn ibv_close_device(context: *mut ibv_context) -> c_int;
    fn ibv_query_device(context: *mut ibv_context, attributes: *mut ibv_device_attr) -> c_int;
    fn ibv_query_port(context: *mut ibv_context, port: u8, attributes: *mut _compat_ibv_port_attr) -> c_int;
    fn ibv_get_async_event(context: *mut ibv_context, event: *mut ibv_async_event) -> c_int;
    fn ibv_ack_async_event(event: *mut ibv_async_event);
    fn ibv_alloc_pd(context: *mut ibv_context) -> *mut ibv_pd;
    fn ibv_dealloc_pd(domain: *mut ibv_pd) -> c_int;
    fn ibv_reg_mr(domain: *mut ibv_pd, base: *mut c_void, len_bytes: usize, access: c_int) -> *mut ibv_mr;
    fn ibv_dereg_mr(region: *mut ibv_mr) -> c_int;
    fn ibv_create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel;
    fn ibv_destroy_comp_channel(channel: *mut ibv_comp_channel) -> c_int;
    fn ibv_create_cq(
        context: *mut ibv_context,
        entries: c_int,
        user: *mut c_void,
        channel: *mut ibv_comp_channel,
        vector: c_int
    ) -> *mut ibv_cq;
    fn ibv_destroy_cq(queue: *mut ibv_cq) -> c_int;
    fn ibv_get_cq_event(channel: *mut ibv_comp_channel, queue: *mut *mut ibv_cq, user: *mut *mut c_void) -> c_int;
    fn ibv_ack_cq_events(queue: *mut ibv_cq, count: c_uint);
    fn ibv_wc_status_str(status: ibv_wc_status::Type) -> *const c_char;
    fn ibv_create_qp(domain: *mut ibv_pd, attributes: *mut ibv_qp_init_attr) -> *mut ibv_qp;
    fn ibv_modify_qp(pair: *mut ibv_qp, attributes: *mut ibv_qp_attr, mask: c_int) -> c_int;
    fn ibv_destroy_qp(pair: *mut ibv_qp) -> c_int;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_library_and_missing_function_are_errors() {
        let error = |file| Library::open(file).err().expect("this is not libibverbs");
        assert!(error(c"libno-such-verbs.so.1").contains("libno-such-verbs.so.1"));
        assert!(error(c"libc.so.6").contains("ibv_get_device_list"));
        assert_eq!(load(), Ok(()), "the build needs the library, so this machine has it");
    }
}
