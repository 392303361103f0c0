//! Runtime SIMD dispatch: each loop is compiled for several instruction sets.
//!
//! The loops are plain Rust that the compiler vectorizes. A loop is a [`Work`] whose body is inlined into one function
//! per instruction set.
//!
//! **Invariant.** A [`Level`] can only be created for an instruction set that the CPU supports.

/// An instruction set that this CPU supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level(InstructionSet);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InstructionSet {
    Baseline,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl Level {
    /// The best level that this CPU supports.
    #[must_use]
    pub fn detect() -> Level {
        #[cfg(target_arch = "x86_64")]
        {
            let has_avx2 =
                is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2") && is_x86_feature_detected!("fma");
            let has_avx512 = is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl");
            if has_avx2 && has_avx512 {
                return Level(InstructionSet::Avx512);
            }
            if has_avx2 {
                return Level(InstructionSet::Avx2);
            }
        }
        Level(InstructionSet::Baseline)
    }

    /// The level that every CPU of the architecture supports.
    #[must_use]
    pub fn baseline() -> Level {
        Level(InstructionSet::Baseline)
    }

    /// All levels that this CPU supports.
    #[must_use]
    pub fn all() -> Vec<Level> {
        let mut levels = vec![Level::baseline()];
        #[cfg(target_arch = "x86_64")]
        if Level::detect() == Level(InstructionSet::Avx512) {
            levels.push(Level(InstructionSet::Avx2));
        }
        if Level::detect() != Level::baseline() {
            levels.push(Level::detect());
        }
        levels
    }

    /// Whether the CPU has fused multiply-add. On x86 that includes AVX2.
    pub(crate) fn has_fma(self) -> bool {
        self != Level::baseline() || cfg!(target_arch = "aarch64")
    }

    /// Whether there are 32 vector registers of 512 bits.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn has_512_bits(self) -> bool {
        self.0 == InstructionSet::Avx512
    }

    /// The level's name.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self.0 {
            InstructionSet::Baseline => "baseline",
            #[cfg(target_arch = "x86_64")]
            InstructionSet::Avx2 => "avx2",
            #[cfg(target_arch = "x86_64")]
            InstructionSet::Avx512 => "avx512",
        }
    }
}

/// A loop to be vectorized. Implementations must be `#[inline(always)]` to be compiled for each instruction set.
pub trait Work {
    /// The loop's result.
    type Output;

    /// Runs the loop.
    fn work(self) -> Self::Output;
}

/// Runs a loop with the instructions of `level`.
#[inline]
pub fn run<W: Work>(level: Level, work: W) -> W::Output {
    match level.0 {
        InstructionSet::Baseline => work.work(),
        #[cfg(target_arch = "x86_64")]
        #[expect(unsafe_code, reason = "a `Level` of this set exists only if the CPU supports it")]
        InstructionSet::Avx2 => unsafe { with_avx2(work) },
        #[cfg(target_arch = "x86_64")]
        #[expect(unsafe_code, reason = "a `Level` of this set exists only if the CPU supports it")]
        InstructionSet::Avx512 => unsafe { with_avx512(work) },
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi1,bmi2,lzcnt,popcnt")]
fn with_avx2<W: Work>(work: W) -> W::Output {
    work.work()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi1,bmi2,lzcnt,popcnt,avx512f,avx512bw,avx512dq,avx512vl")]
fn with_avx512<W: Work>(work: W) -> W::Output {
    work.work()
}
