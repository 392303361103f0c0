//! What ends a run from outside the script.
//!
//! **Invariant.** Once a run is aborted, every call, return, loop and step of a pattern match raises an error. So
//! `pcall` cannot keep it alive.

use mlua::{Lua, VmState, ffi};
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// A check costs several times as much as an instruction.
const STEPS_PER_CHECK: u8 = 16;

thread_local! {
    static STEPS: Cell<u8> = const { Cell::new(0) };
}

/// Why a run has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abort {
    /// Its stop flag was set, or its host gave no reply.
    Stopped,
    Memory,
    /// A command had more than [`ARGUMENT_BYTES_MAX`](crate::ARGUMENT_BYTES_MAX).
    ArgumentBytes,
    /// It returned more than [`REPLY_BYTES_MAX`](crate::REPLY_BYTES_MAX).
    ReplyBytes,
    /// It returned tables nested deeper than [`REPLY_DEPTH_MAX`](crate::REPLY_DEPTH_MAX), as a cycle is.
    ReplyDepth,
}

/// The state of the current run, shared with the interrupt and the native functions.
#[derive(Debug)]
pub struct Limits {
    pub memory_bytes_max: usize,
    stop: RefCell<Arc<AtomicBool>>,
    abort: Cell<Option<Abort>>,
}

impl Limits {
    pub fn new(memory_bytes_max: usize) -> Self {
        Limits { memory_bytes_max, stop: RefCell::default(), abort: Cell::new(None) }
    }

    pub fn start(&self, stop: Arc<AtomicBool>) {
        self.stop.replace(stop);
        self.abort.set(None);
    }

    /// Aborts the run, and returns the error that unwinds it. The first reason counts.
    pub fn abort(&self, reason: Abort) -> mlua::Error {
        if self.abort.get().is_none() {
            self.abort.set(Some(reason));
        }
        mlua::Error::runtime("aborted")
    }

    pub fn reason(&self) -> Option<Abort> {
        self.abort.get()
    }

    /// Fails if the run must end.
    pub fn check(&self) -> mlua::Result<()> {
        if self.abort.get().is_some() || self.stop.borrow().load(Ordering::Relaxed) {
            return Err(self.abort(Abort::Stopped));
        }
        Ok(())
    }
}

/// Has the state check `limits` every few instructions. Luau by itself checks only at calls, returns and loops, and
/// thousands of operators on long strings can take minutes without any of them.
#[expect(unsafe_code, reason = "mlua has no interface to Luau's single-step hook")]
pub fn enforce(lua: &Lua, limits: Rc<Limits>) -> mlua::Result<()> {
    unsafe extern "C-unwind" fn interrupt_step(state: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
        STEPS.set((STEPS.get() + 1) % STEPS_PER_CHECK);
        if STEPS.get() != 0 {
            return;
        }
        // SAFETY: Luau calls this between two instructions, with its program counter saved and room on its stack. That
        // is how it calls the interrupt itself, whose -1 means "not in a collection". No destructor is skipped.
        unsafe {
            if let Some(interrupt) = (*ffi::lua_callbacks(state)).interrupt {
                interrupt(state, -1);
            }
        }
    }

    lua.set_interrupt(move |_| limits.check().map(|()| VmState::Continue));
    // SAFETY: `state` is the state's only thread, and mlua uses neither of these two settings.
    unsafe {
        lua.exec_raw((), |state| {
            (*ffi::lua_callbacks(state)).debugstep = Some(interrupt_step);
            ffi::lua_singlestep(state, 1);
        })
    }
}
