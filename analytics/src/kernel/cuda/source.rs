//! CUDA code generation: a kernel specialized for one query, and for the layouts that all its chunks share.
//!
//! Blocks take tiles of 2,048 rows round-robin: the first tile of every chunk, then the second, so that short chunks
//! spread over all blocks too. Each thread handles one, two or four rows at a time, as registers allow: load, decode,
//! filter (branch-free), find the group, update its words. A selection writes a bitmap instead.
//!
//! **Invariant.** The arithmetic matches [`Expr::value`]: three-valued logic, with overflows reported instead of
//! wrapped. Fused multiply-add is disabled.

use super::{
    keys::{KeyColumn, KeyLayout},
    layout::{BLOCKS_MAX, GroupMemory, Layout, Signature, table_words},
    shape::{AggregateLayout, GroupLayout, Op, exponent_max},
};
use crate::{
    expr::{Arithmetic, Comparison, Expr, Query, SourceLocation},
    kernel::offload::Unsupported,
    value::{Value, ValueType},
};
use std::fmt::Write as _;

/// The most constants per launch. Must match `kv_call` in `prelude.cu`.
pub const CONSTANTS_MAX: usize = 32;

/// Generates the source of one kernel.
pub struct KernelGenerator<'a> {
    pub query: &'a Query,
    pub shape: &'a GroupLayout,
    pub columns: &'a [usize],
    pub signature: &'a Signature,
    pub keys: &'a KeyLayout,
    pub group_memory: GroupMemory,
    /// Source locations of operators that may overflow. The kernel reports an overflow by its index here.
    pub locations: Vec<SourceLocation>,
    /// Text tests, in the order of their tables.
    pub tests: Vec<Expr>,
    /// Values passed at launch instead of being embedded in the source.
    pub constants: Vec<u64>,
    body: String,
    next: usize,
}

impl<'a> KernelGenerator<'a> {
    pub fn new(
        query: &'a Query,
        shape: &'a GroupLayout,
        (columns, signature): (&'a [usize], &'a Signature),
        keys: &'a KeyLayout,
    ) -> KernelGenerator<'a> {
        let locations = Vec::new();
        let tests = Vec::new();
        let constants = Vec::new();
        let body = String::new();
        KernelGenerator {
            query,
            shape,
            columns,
            signature,
            keys,
            group_memory: GroupMemory::new(keys, shape),
            locations,
            tests,
            constants,
            body,
            next: 0,
        }
    }

    /// Generates the source. The error names what is unsupported.
    pub fn write(&mut self) -> Result<String, Unsupported> {
        let filter = match &self.query.filter {
            Some(filter) => {
                let (value, known) = self.expr(filter, "alive")?;
                format!("alive && {value} && {known}")
            }
            None => "alive".to_owned(),
        };
        self.line(&format!("bool in = {filter};"));
        if self.group_memory == GroupMemory::Table {
            self.slot();
        }
        if self.group_memory == GroupMemory::Bitmap {
            self.line("selected |= (u32)in << r;");
        } else {
            self.words()?;
        }
        Ok(self.assemble())
    }

    fn line(&mut self, text: &str) {
        self.body.push_str("            ");
        self.body.push_str(text);
        self.body.push('\n');
    }

    /// The expression for a 64-bit constant: a launch argument while there is room, then a literal.
    fn constant(&mut self, bits: u64) -> String {
        if self.constants.len() == CONSTANTS_MAX {
            return format!("{bits}ull");
        }
        self.constants.push(bits);
        format!("call.constants[{}]", self.constants.len() - 1)
    }

    fn name(&mut self) -> usize {
        self.next += 1;
        self.next
    }

    fn local(&self, column: usize) -> usize {
        self.columns.iter().position(|other| *other == column).expect("every column that is read is listed")
    }

    /// Emits the row's `slot` in the table of groups, and its `peers`.
    fn slot(&mut self) {
        let keys = self.keys;
        let words = keys.hashed_words;
        let initial = if words == 0 { vec!["0"] } else { vec!["1"; words] };
        self.line(&format!("u64 key[] = {{{}}};", initial.join(", ")));
        for (place, key) in keys.columns.iter().enumerate() {
            self.key(place, key);
        }
        self.line("u32 slot = (u32)key[0];");
        if words > 0 {
            self.line(&format!("in = in && kv_find_slot(call, key, {words}, KV_WORDS, &slot);"));
        }
        self.line("kv_peers peers = kv_find_peers(in, slot);");
    }

    fn key(&mut self, place: usize, key: &KeyColumn) {
        let column = self.local(key.index);
        let code = match key.kind {
            ValueType::Text => format!("__ldg((const u32*)g{place} + c{column}[r])"),
            ValueType::F64 => format!("(u64)kv_ordered(c{column}[r]) - {}ull", key.min.cast_unsigned()),
            _ => format!("c{column}[r] - {}", self.constant(key.min.cast_unsigned())),
        };
        // The code of a missing value or an unselected row must not be looked up.
        let missing = self.constant(key.missing);
        let stride = if key.stride == 1 { "1ull".to_owned() } else { self.constant(key.stride) };
        self.line(&format!("key[{}] += (in && k{column}[r] ? {code} : {missing}) * {stride};", key.word));
    }

    /// Emits code that records an overflow if the row is selected.
    fn overflow(&mut self, condition: &str, place: &SourceLocation, counts: &str) {
        let number = self.locations.len() as u64;
        self.locations.push(place.clone());
        self.line(&format!("if ({condition} && {counts}) atomicMin((i64*)call.error, {number}ll);"));
    }

    /// Emits an expression and returns the variable names of its value and its validity. Booleans are `bool`, f64 is
    /// `double` and everything else `i64`. `counts` is the condition under which an overflow in this row is an error.
    fn expr(&mut self, expr: &Expr, counts: &str) -> Result<(String, String), Unsupported> {
        let id = self.name();
        let value = format!("v{id}");
        let known = format!("n{id}");
        match expr {
            Expr::Column { index, kind } => {
                let column = self.local(*index);
                let read = match kind {
                    ValueType::F64 => format!("double {value} = kv_f64(c{column}[r]);"),
                    ValueType::Bool => format!("bool {value} = c{column}[r] != 0;"),
                    _ => format!("i64 {value} = (i64)c{column}[r];"),
                };
                self.line(&format!("{read} bool {known} = k{column}[r];"));
            }
            Expr::Constant(constant) => {
                let (kind, text) = match constant {
                    Value::F64(number) => ("double", format!("kv_f64({})", self.constant(number.to_bits()))),
                    Value::Bool(flag) => ("bool", flag.to_string()),
                    Value::I64(number) | Value::Timestamp(number) => {
                        ("i64", format!("(i64){}", self.constant(number.cast_unsigned())))
                    }
                    Value::Missing => ("i64", "0".to_owned()),
                    _ => return Err(Unsupported::Feature("this constant".to_owned())),
                };
                let is_known = !constant.is_missing();
                self.line(&format!("{kind} {value} = {text}; bool {known} = {is_known};"));
            }
            Expr::Arithmetic { operator, left, right, place } => {
                self.arithmetic((*operator, left, right), place, counts, (&value, &known))?;
            }
            Expr::Absolute(inner, place) => {
                let (of, of_known) = self.expr(inner, counts)?;
                if inner.kind() == ValueType::F64 {
                    self.line(&format!(
                        "double {value} = kv_f64(kv_bits({of}) & ~(1ull << 63)); bool {known} = {of_known};"
                    ));
                } else {
                    self.line(&format!(
                        "i64 {value} = {of} < 0 ? (i64)(0 - (u64){of}) : {of}; bool {known} = {of_known};"
                    ));
                    self.overflow(&format!("{known} && {value} < 0"), place, counts);
                }
            }
            Expr::ToFloat(inner) => {
                let (of, of_known) = self.expr(inner, counts)?;
                self.line(&format!("double {value} = (double){of}; bool {known} = {of_known};"));
            }
            Expr::Part(part, inner) => {
                let (of, of_known) = self.expr(inner, counts)?;
                let part = *part as u32;
                self.line(&format!("i64 {value} = kv_date_part({part}u, {of}); bool {known} = {of_known};"));
            }
            Expr::Micros(inner) => return self.expr(inner, counts),
            Expr::TextCompare { .. } | Expr::ToWhole(..) => {
                return Err(Unsupported::Feature("this expression".to_owned()));
            }
            condition => self.condition(condition, counts, (&value, &known))?,
        }
        Ok((value, known))
    }

    /// Emits a boolean expression. Its value is true only if it is also valid.
    fn condition(&mut self, expr: &Expr, counts: &str, (value, known): (&str, &str)) -> Result<(), Unsupported> {
        match expr {
            Expr::Compare { operator, left, right } => {
                let is_float = left.kind() == ValueType::F64;
                let (one, one_known) = self.expr(left, counts)?;
                let (other, other_known) = self.expr(right, counts)?;
                let ordered =
                    |name: &str| if is_float { format!("kv_ordered(kv_bits({name}))") } else { name.to_owned() };
                let one = ordered(&one);
                let other = ordered(&other);
                let sign = sign(*operator);
                self.line(&format!(
                    "bool {known} = {one_known} && {other_known}; bool {value} = {known} && {one} {sign} {other};"
                ));
            }
            Expr::And(left, right) | Expr::Or(left, right) => {
                let is_and = matches!(expr, Expr::And(..));
                let (a, ak) = self.expr(left, counts)?;
                let (b, bk) = self.expr(right, counts)?;
                let (decides, joined) = if is_and { ("!", "&&") } else { ("", "||") };
                self.line(&format!(
                    "bool {known} = ({ak} && {bk}) || ({ak} && {decides}{a}) || ({bk} && {decides}{b}); \
                     bool {value} = {known} && (({ak} && {a}) {joined} ({bk} && {b}));"
                ));
            }
            Expr::Not(inner) => {
                let (of, of_known) = self.expr(inner, counts)?;
                self.line(&format!("bool {known} = {of_known}; bool {value} = {known} && !{of};"));
            }
            Expr::IsMissing(inner) => {
                let of_known = match inner.as_ref() {
                    Expr::Column { index, .. } => format!("k{}[r]", self.local(*index)),
                    inner => self.expr(inner, counts)?.1,
                };
                self.line(&format!("bool {value} = !{of_known}; bool {known} = true;"));
            }
            Expr::Text { column, .. } => {
                let test = self.tests.len();
                let column = self.local(*column);
                self.tests.push(expr.clone());
                self.line(&format!(
                    "bool {known} = k{column}[r]; \
                     bool {value} = {known} && __ldg((const unsigned char*)t{test} + c{column}[r]);"
                ));
            }
            other => return Err(Unsupported::Feature(format!("{other:?}"))),
        }
        Ok(())
    }

    fn arithmetic(
        &mut self,
        (operator, left, right): (Arithmetic, &Expr, &Expr),
        place: &SourceLocation,
        counts: &str,
        (value, known): (&str, &str),
    ) -> Result<(), Unsupported> {
        let is_float = left.kind() == ValueType::F64;
        let (a, ak) = self.expr(left, counts)?;
        let (b, bk) = self.expr(right, counts)?;
        self.line(&format!("bool {known} = {ak} && {bk};"));
        if is_float {
            let text = match operator {
                Arithmetic::Add => format!("{a} + {b}"),
                Arithmetic::Subtract => format!("{a} - {b}"),
                Arithmetic::Multiply => format!("{a} * {b}"),
                Arithmetic::Divide => format!("{a} / {b}"),
                Arithmetic::DivideWhole => format!("trunc({a} / {b})"),
                Arithmetic::Remainder => format!("fmod({a}, {b})"),
            };
            self.line(&format!("double {value} = {text};"));
            return Ok(());
        }
        let checked = match operator {
            Arithmetic::Add => Some("kv_add_over"),
            Arithmetic::Subtract => Some("kv_sub_over"),
            Arithmetic::Multiply => Some("kv_mul_over"),
            Arithmetic::Divide | Arithmetic::DivideWhole | Arithmetic::Remainder => None,
        };
        if let Some(function) = checked {
            self.line(&format!("i64 {value}; bool {value}o = {function}({a}, {b}, &{value});"));
            self.overflow(&format!("{known} && {value}o"), place, counts);
            return Ok(());
        }
        // `i64::MIN / -1` is the only division that overflows. The device must execute neither it nor a division by
        // zero.
        let sign = if operator == Arithmetic::Remainder { "%" } else { "/" };
        let is_smallest = format!("({b} == -1 && {a} == (i64)(1ull << 63))");
        self.line(&format!("{known} = {known} && {b} != 0;"));
        self.line(&format!("i64 {value} = {b} == 0 || {is_smallest} ? 0 : {a} {sign} {b};"));
        if operator != Arithmetic::Remainder {
            self.overflow(&format!("{known} && {is_smallest}"), place, counts);
        }
        Ok(())
    }

    fn words(&mut self) -> Result<(), Unsupported> {
        let into = |at: String, value: String, op: Op| format!("KV_INTO({}, {at}, {value});", op_word(op));
        self.line("KV_COUNT(0, in);");
        let query = self.query;
        for (aggregate, (part, at)) in query.aggregates.iter().zip(self.shape.parts.clone()) {
            if part == AggregateLayout::Rows {
                continue;
            }
            let argument = &aggregate.arguments[0];
            let (value, known) = self.expr(argument, "in")?;
            let is_float = argument.kind() == ValueType::F64;
            let id = self.name();
            self.line(&format!("bool w{id} = in && {known};"));
            let count = format!("KV_COUNT({at}, w{id});");
            match part {
                AggregateLayout::Rows => {}
                AggregateLayout::Count => self.line(&count),
                AggregateLayout::Integer => {
                    self.line(&count);
                    let low = format!("w{id} ? (u64){value} & 0xFFFFFFFFull : 0ull");
                    self.line(&into((at + 1).to_string(), low, Op::Add));
                    self.line(&into((at + 2).to_string(), format!("w{id} ? (u64)({value} >> 32) : 0ull"), Op::Add));
                }
                AggregateLayout::Float { scale, .. } => {
                    self.line(&count);
                    let exponent = self.constant(exponent_max(scale));
                    self.line(&format!(
                        "u64 h{id}, l{id}; kv_limbs(w{id} ? kv_bits({value}) : 0, (u32){exponent}, &h{id}, &l{id});"
                    ));
                    self.line(&into((at + 1).to_string(), format!("h{id}"), Op::Add));
                    self.line(&into((at + 2).to_string(), format!("l{id}"), Op::Add));
                }
                AggregateLayout::Extreme { is_max } => {
                    self.line(&count);
                    let key = if is_float { format!("kv_ordered(kv_bits({value}))") } else { format!("(i64){value}") };
                    let (op, nothing) =
                        if is_max { (Op::Max, "(i64)(1ull << 63)") } else { (Op::Min, "0x7FFFFFFFFFFFFFFFll") };
                    self.line(&into((at + 1).to_string(), format!("(u64)(w{id} ? {key} : {nothing})"), op));
                }
                AggregateLayout::Bins { low, high, bins } => {
                    let low = self.constant(low.to_bits());
                    let high = self.constant(high.to_bits());
                    self.line(&format!("double l{id} = kv_f64({low}), u{id} = kv_f64({high});"));
                    self.line(&format!("bool i{id} = {value} >= l{id} && {value} < u{id};"));
                    let bin = format!("({value} - l{id}) / (u{id} - l{id}) * {bins}.0");
                    self.line(&format!("u64 b{id} = i{id} ? (u64)({bin}) : 0;"));
                    // Rounding can push a number just below `high` past the last bin.
                    let inside = format!("(b{id} < {bins} ? b{id} : {bins} - 1) + 1");
                    let word = format!("{at} + (u32)(i{id} ? {inside} : {value} < l{id} ? 0 : {bins} + 1)");
                    self.line(&format!("kv_count_bin(call, slot * KV_WORDS + {word}, w{id});"));
                }
            }
        }
        Ok(())
    }

    /// The launch bound: how many blocks share a multiprocessor's 65,536 registers. It is as high as an estimate of
    /// the registers allows, because a bound that is too high makes the compiler spill. `./dev gpu` checks it.
    fn blocks(&self, rows: usize) -> usize {
        let state = if self.group_memory == GroupMemory::Thread { 2 * self.shape.words() } else { 8 };
        let lookups = 2 * (self.tests.len() + self.keys.columns.len());
        let mixed = self.signature.columns.iter().filter(|(layout, _)| layout.is_none()).count();
        let registers = 32 + state + lookups + mixed * (4 + 2 * rows) + self.columns.len() * (6 + 2 * rows);
        // Registers are allocated in multiples of eight for each of 256 threads.
        (256 / registers.next_multiple_of(8)).clamp(1, BLOCKS_MAX)
    }

    /// The rows that a thread loads at once: as many as fit in registers, so that their loads are in flight together.
    fn rows(&self) -> usize {
        let is_narrow =
            |(layout, has_gaps): &(Option<Layout>, bool)| matches!(layout, Some(Layout::Packed(_))) && !has_gaps;
        match (self.group_memory, self.columns.len(), self.shape.words()) {
            (GroupMemory::Thread, ..=2, ..=4) if self.signature.columns.iter().all(is_narrow) => 4,
            (GroupMemory::Thread, ..=2, ..=6) => 2,
            (GroupMemory::Table | GroupMemory::Bitmap, ..=2, ..=8) => 4,
            (GroupMemory::Table | GroupMemory::Bitmap, ..=4, ..=16) => 2,
            _ => 1,
        }
    }

    fn assemble(&self) -> String {
        let words = self.shape.words();
        let group_memory = self.group_memory;
        let columns = self.columns.len();
        let rows = self.rows();
        let mut out = format!("#define KV_ROWS {rows}u\n");
        out.push_str(concat!(include_str!("prelude.cu"), include_str!("groups.cu"), include_str!("loads.cu")));
        let _ = writeln!(out, "#define KV_WORDS {words}u");
        let _ = writeln!(out, "#define KV_BLOCKS {}", self.blocks(rows));
        out.push_str("static __device__ __forceinline__ int kv_op(u32 word) { return ");
        // A lookup table of operations would live in memory. Most words add, so emit only the exceptions.
        for (word, op) in self.shape.ops.iter().enumerate().filter(|(_, op)| **op != Op::Add) {
            let _ = write!(out, "word == {word}u ? {} : ", op_word(*op));
        }
        out.push_str("KV_ADD; }\n");
        out.push_str(group_memory.macros());
        out.push_str("extern \"C\" __global__ void __launch_bounds__(256, KV_BLOCKS) scan(const kv_call call) {\n");
        out.push_str(group_memory.prologue());
        let stride = table_words(columns, self.tests.len(), self.keys.columns.len());
        let _ = writeln!(
            out,
            "    for (u32 tile = blockIdx.x; tile < (u32)call.chunks * KV_SLICES; tile += gridDim.x) {{\n\
                const u64* chunk = call.table + tile % (u32)call.chunks * {stride};\n\
                u32 first = tile / (u32)call.chunks * KV_SLICE, end = min((u32)__ldg(chunk), first + KV_SLICE);"
        );
        self.pointers(&mut out);
        out.push_str(group_memory.row_loop());
        self.loads(&mut out);
        if group_memory == GroupMemory::Bitmap {
            out.push_str("          u32 selected = 0;\n");
        }
        out.push_str(
            "#pragma unroll\n\
                for (u32 r = 0; r < KV_ROWS; r++) {\n\
                bool alive = next + r < end && !(deleted >> r & 1u);\n",
        );
        out.push_str(&self.body);
        out.push_str("          }\n");
        if group_memory == GroupMemory::Bitmap {
            out.push_str("          kv_select<KV_ROWS>(call, tile % (u32)call.chunks, next, end, selected);\n");
        }
        out.push_str("        }\n    }\n");
        out.push_str(group_memory.epilogue());
        out.push_str("}\n");
        out
    }

    /// Reads the chunk's entry in the table, once for a tile. The compiler drops the words that are not used.
    fn pointers(&self, out: &mut String) {
        let columns = self.columns.len();
        out.push_str("        u64 bitmap = __ldg(chunk + 1);\n");
        for column in 0..columns {
            for (word, name) in ["numbers", "present", "base", "layout"].into_iter().enumerate() {
                let _ = writeln!(out, "        u64 {name}{column} = __ldg(chunk + {});", 2 + column * 4 + word);
            }
        }
        for test in 0..self.tests.len() {
            let _ = writeln!(out, "        u64 t{test} = __ldg(chunk + {});", 2 + columns * 4 + test);
        }
        for key in 0..self.keys.columns.len() {
            let _ = writeln!(out, "        u64 g{key} = __ldg(chunk + {});", 2 + columns * 4 + self.tests.len() + key);
        }
    }

    fn loads(&self, out: &mut String) {
        let deleted = if self.signature.has_deleted { "kv_marks(bitmap, row, 0u)" } else { "0u" };
        let _ = writeln!(out, "          u32 deleted = {deleted};");
        for (column, (layout, has_gaps)) in self.signature.columns.iter().enumerate() {
            let (bits, decoded) = match *layout {
                Some(Layout::Words) => (64, format!("c{column}[r]")),
                Some(Layout::Packed(bits)) => (bits, format!("base{column} + c{column}[r]")),
                Some(Layout::Distinct(bits)) => (bits, format!("__ldg((const u64*)base{column} + c{column}[r])")),
                // Nothing is unpacked: each row is loaded by the layout of its chunk.
                None => (0, format!("kv_decode(numbers{column}, base{column}, (u32)layout{column}, row + r)")),
            };
            let marks = if *has_gaps { format!("kv_marks(present{column}, row, ~0u)") } else { "~0u".to_owned() };
            let _ = writeln!(
                out,
                "          u64 c{column}[KV_ROWS]; kv_unpack<{bits}>((const u64*)numbers{column}, row, c{column});\n\
                    for (u32 r = 0; r < KV_ROWS; r++) c{column}[r] = {decoded};\n\
                    bool k{column}[KV_ROWS];\n\
                    {{ u32 marks = {marks}; for (u32 r = 0; r < KV_ROWS; r++) k{column}[r] = (marks >> r) & 1u; }}"
            );
        }
    }
}

fn sign(operator: Comparison) -> &'static str {
    match operator {
        Comparison::Equal => "==",
        Comparison::NotEqual => "!=",
        Comparison::Less => "<",
        Comparison::LessOrEqual => "<=",
        Comparison::Greater => ">",
        Comparison::GreaterOrEqual => ">=",
    }
}

fn op_word(op: Op) -> &'static str {
    match op {
        Op::Add => "KV_ADD",
        Op::Min => "KV_MIN",
        Op::Max => "KV_MAX",
    }
}
