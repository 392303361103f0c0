// The PTX instructions that the interpreter knows, each executed for the active lanes of one warp.
//
// Every register holds 64 bits, and an instruction extends its operands by its own type. Every access to memory is
// checked for bounds, alignment and lifetime. A fault is thrown as a string.
#include <algorithm>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <string>
#include <vector>

namespace ptx {
typedef unsigned long long u64;
typedef long long i64;
typedef unsigned u32;
using std::string;

const u32 ALL_LANES = 0xFFFFFFFFu;
const unsigned char POISON = 0xBD;

[[noreturn]] static void fail(const string& what) { throw what; }

// A device address is a region in its upper bits and an offset in the lower ones. Allocation `n` is region
// `FIRST_ALLOCATION + n`, and is never reused, so a stale pointer always finds its freed allocation.
const int OFFSET_BITS = 36;
enum Region : u64 { GENERIC, PARAM, SHARED, LOCAL, FIRST_ALLOCATION };

// `data` is null once it is freed.
struct Allocation { char* data; u64 bytes; };

static char* within(Allocation memory, u64 offset, u64 bytes, const char* name) {
    if (!memory.data) fail(string("use after free of ") + name);
    if (offset + bytes > memory.bytes)
        fail(string("out of bounds: byte ") + std::to_string(offset) + " of " + name + " of " +
             std::to_string(memory.bytes) + " bytes");
    return memory.data + offset;
}

static char* global(const Allocation* allocations, u64 count, u64 address, u64 bytes) {
    u64 index = (address >> OFFSET_BITS) - FIRST_ALLOCATION;
    if (index >= count) fail("out of bounds: address " + std::to_string(address) + " is in no allocation");
    return within(allocations[index], address % (1ull << OFFSET_BITS), bytes, "an allocation");
}

// What tests may ask about atomics and shuffles.
struct Counters {
    // The most lanes of one instruction that addressed the same word of shared memory.
    u64 shared_contention_max;
    // 64-bit additions there, which a device runs as compare-and-swap loops.
    u64 shared_wide_additions;
    // The most lanes of one instruction that added to the same word of global memory.
    u64 global_contention_max;
    u64 shuffles;
};

struct Type {
    int bits = 0;
    bool is_signed = false, is_float = false;
    u64 extend(u64 value) const {
        value <<= 64 - bits;
        return is_signed ? (u64)((i64)value >> (64 - bits)) : value >> (64 - bits);
    }
    bool less(u64 a, u64 b) const { return is_signed ? (i64)a < (i64)b : a < b; }
};

struct Warp {
    u64 (*registers)[32];
    u32 active;
    const Allocation* allocations;
    u64 allocation_count;
    // `local` is that of lane 0; the other lanes' follow it.
    Allocation param, shared, local;
    Counters* counters;
};

// How an instruction affects the scheduling of lanes.
enum Flow { NEXT, BRANCH, EXIT, WARP_SYNC, BLOCK_SYNC };

struct Instruction;
typedef void (*Execute)(Warp&, const Instruction&);

struct Instruction {
    string text;
    Execute execute = nullptr;
    Flow flow = NEXT;
    // The type of the operands, and of the result of a conversion.
    Type type, result;
    Region space = GENERIC;
    // Elements of a vector.
    int width = 1;
    // Register numbers. Constants have registers too, and a vector takes one entry for each element.
    int operands[6] = {}, operand_count = 0;
    // The guard, and the second result of a shuffle; register 0 if there is none.
    int guard = 0, second = 0;
    bool is_negated = false;
    i64 offset = 0;
    u32 target = 0;
};

#define LANES for (u32 rest = w.active, lane; rest && (lane = __builtin_ctz(rest), true); rest &= rest - 1)
#define R(n) w.registers[i.operands[n]][lane]

static double as_float(u64 bits) { double number; std::memcpy(&number, &bits, 8); return number; }
static u64 as_bits(double number) { u64 bits; std::memcpy(&bits, &number, 8); return bits; }

static char* resolve(const Warp& w, const Instruction& i, u32 lane, u64 base) {
    u64 address = base + i.offset, bytes = i.type.bits / 8 * i.width;
    if (address & (bytes - 1)) fail("misaligned access");
    bool is_window = i.space != GENERIC && i.space != FIRST_ALLOCATION;
    u64 region = is_window ? i.space : address >> OFFSET_BITS;
    if (i.space == FIRST_ALLOCATION || region == GENERIC || region >= FIRST_ALLOCATION)
        return global(w.allocations, w.allocation_count, address, bytes);
    if (region == PARAM) return within(w.param, (u32)address, bytes, "the parameter");
    if (region == SHARED) return within(w.shared, (u32)address, bytes, "shared memory");
    return within(w.local, (u32)address, bytes, "local memory") + lane * w.local.bytes;
}

static u64 get(const char* at, Type type) {
    u64 value = 0;
    if (type.bits == 64) std::memcpy(&value, at, 8);
    else std::memcpy(&value, at, type.bits / 8);
    return type.extend(value);
}

static void load(Warp& w, const Instruction& i) {
    LANES {
        const char* at = resolve(w, i, lane, R(i.width));
        for (int n = 0; n < i.width; n++) R(n) = get(at + n * i.type.bits / 8, i.type);
    }
}

static void store(Warp& w, const Instruction& i) {
    LANES {
        char* at = resolve(w, i, lane, R(0));
        for (int n = 0; n < i.width; n++) std::memcpy(at + n * i.type.bits / 8, &R(n + 1), i.type.bits / 8);
    }
}

template <char OPERATOR>
static void atomic(Warp& w, const Instruction& i) {
    char* addressed[32];
    int count = 0;
    LANES {
        char* at = resolve(w, i, lane, R(1));
        u64 old = get(at, i.type), operand = i.type.extend(R(2));
        u64 value = OPERATOR == '+' ? old + operand : i.type.less(old, operand) == (OPERATOR == '<') ? old : operand;
        if (OPERATOR == '=') value = old == operand ? R(3) : old;
        std::memcpy(at, &value, i.type.bits / 8);
        R(0) = old;
        bool is_shared = at >= w.shared.data && at < w.shared.data + w.shared.bytes;
        if (!is_shared && OPERATOR != '+') continue;
        addressed[count++] = at;
        u64 lanes = 0;
        for (int other = 0; other < count; other++) lanes += addressed[other] == at;
        u64& lanes_max = is_shared ? w.counters->shared_contention_max : w.counters->global_contention_max;
        lanes_max = std::max(lanes_max, lanes);
        w.counters->shared_wide_additions += is_shared && OPERATOR == '+' && i.type.bits == 64;
    }
}

template <bool IS_BUTTERFLY>
static void shuffle(Warp& w, const Instruction& i) {
    u64 given[32];
    LANES given[lane] = R(1);
    w.counters->shuffles++;
    LANES {
        if ((u32)R(3) != 31) fail("unknown instruction: a shuffle within part of a warp");
        R(0) = given[(IS_BUTTERFLY ? lane ^ R(2) : R(2)) % 32];
        if (i.second) w.registers[i.second][lane] = 1;
    }
}

static u32 ballot(Warp& w, const Instruction& i) {
    u32 votes = 0;
    LANES votes |= (R(1) & 1) << lane;
    return votes;
}

static void match(Warp& w, const Instruction& i) {
    u64 given[32];
    LANES given[lane] = i.type.extend(R(1));
    LANES {
        R(0) = 0;
        for (u32 other = 0; other < 32; other++) R(0) |= (u64)(given[other] == given[lane]) << other;
    }
}

static u64 divide(Type type, u64 a, u64 b, bool is_remainder) {
    if (b == 0 || (type.is_signed && a == 1ull << 63 && b == ~0ull)) fail("a division with an undefined result");
    if (type.is_signed) return is_remainder ? (i64)a % (i64)b : (i64)a / (i64)b;
    return is_remainder ? a % b : a / b;
}

static u64 high_half(Type type, u64 a, u64 b) {
    return type.is_signed ? (__int128)(i64)a * (i64)b >> type.bits : (unsigned __int128)a * b >> type.bits;
}

static u64 low_bits(u64 count) { return count >= 64 ? ~0ull : (1ull << count) - 1; }

static u64 reversed(u64 value, int bits) {
    u64 out = 0;
    for (int bit = 0; bit < bits; bit++) out |= (value >> bit & 1) << (bits - 1 - bit);
    return out;
}

// Saturates, as a device does. Its result for NaN depends on the type, so no kernel may use it.
static u64 to_integer(Type type, double whole) {
    double end = std::ldexp(1.0, type.bits - type.is_signed);
    if (whole != whole) return type.extend(1ull << (type.bits - 1));
    if (whole >= end) return low_bits(type.bits - type.is_signed);
    if (!type.is_signed) return whole < 0 ? 0 : (u64)whole;
    return (i64)(whole < -end ? -end : whole);
}

#define DO(...) [](Warp& w, const Instruction& i) { __VA_ARGS__; }
#define INTEGER(...) DO(const Type t = i.type; LANES { \
    u64 a = t.extend(R(1)), b = t.extend(R(2)), c = R(3); R(0) = (__VA_ARGS__); })
#define OF_FLOATS(...) DO(LANES { \
    double a = as_float(R(1)), b = as_float(R(2)), c = as_float(R(3)); R(0) = (__VA_ARGS__); })
#define FLOAT(...) OF_FLOATS(as_bits(__VA_ARGS__))

// `name` is the opcode without state space and vector width, and with `i` or `f` for each integer or f64 type.
// Arithmetic on f64 without `.rn` is missing on purpose: the assembler may fuse it, and then it rounds differently.
struct Definition { const char* name; Execute execute; Flow flow; };

static const Definition DEFINITIONS[] = {
    {"bra", nullptr, BRANCH},
    {"bra.uni", nullptr, BRANCH},
    {"ret", nullptr, EXIT},
    {"bar.sync", nullptr, BLOCK_SYNC},
    {"shfl.sync.bfly.i", shuffle<true>, WARP_SYNC},
    {"shfl.sync.idx.i", shuffle<false>, WARP_SYNC},
    {"vote.sync.ballot.i", DO(u32 votes = ballot(w, i); LANES R(0) = votes), WARP_SYNC},
    {"vote.sync.any.i", DO(u32 votes = ballot(w, i); LANES R(0) = votes != 0), WARP_SYNC},
    {"match.any.sync.i", match, WARP_SYNC},

    {"ld.i", load},
    {"ld.f", load},
    {"ld.nc.i", load},
    {"ld.nc.f", load},
    {"ld.volatile.i", load},
    {"st.i", store},
    {"st.f", store},
    {"atom.add.i", atomic<'+'>},
    {"atom.min.i", atomic<'<'>},
    {"atom.max.i", atomic<'>'>},
    {"atom.cas.i", atomic<'='>},
    {"cvta.i", INTEGER(i.space == FIRST_ALLOCATION ? a : a + ((u64)i.space << OFFSET_BITS))},
    {"cvta.to.i", INTEGER(i.space == FIRST_ALLOCATION ? a : a - ((u64)i.space << OFFSET_BITS))},

    {"mov.i", DO(LANES R(0) = R(1))},
    {"mov.f", DO(LANES R(0) = R(1))},
    {"mov.pack.i", DO(int half = i.type.bits / 2; LANES R(0) = (R(1) & low_bits(half)) | R(2) << half)},
    {"mov.unpack.i", DO(LANES { u64 whole = R(2); R(0) = whole; R(1) = whole >> i.type.bits / 2; })},
    {"selp.i", DO(LANES R(0) = R(3) & 1 ? R(1) : R(2))},
    {"selp.f", DO(LANES R(0) = R(3) & 1 ? R(1) : R(2))},

    {"add.i", DO(LANES R(0) = R(1) + R(2))},
    {"sub.i", DO(LANES R(0) = R(1) - R(2))},
    {"and.i", DO(LANES R(0) = R(1) & R(2))},
    {"or.i", DO(LANES R(0) = R(1) | R(2))},
    {"xor.i", DO(LANES R(0) = R(1) ^ R(2))},
    {"not.i", INTEGER(~a)},
    {"neg.i", INTEGER(-a)},
    {"abs.i", INTEGER((i64)a < 0 ? -a : a)},
    {"mul.lo.i", INTEGER(a * b)},
    {"mul.wide.i", INTEGER(a * b)},
    {"mul.hi.i", INTEGER(high_half(t, a, b))},
    {"mad.lo.i", INTEGER(a * b + c)},
    {"div.i", INTEGER(divide(t, a, b, false))},
    {"rem.i", INTEGER(divide(t, a, b, true))},
    {"min.i", INTEGER(t.less(a, b) ? a : b)},
    {"max.i", INTEGER(t.less(a, b) ? b : a)},
    {"shl.i", INTEGER((u32)R(2) < 64 ? a << (u32)R(2) : 0)},
    {"shr.i", INTEGER(t.is_signed ? (i64)a >> std::min<u32>(R(2), 63) : (u32)R(2) < 64 ? a >> (u32)R(2) : 0)},
    {"popc.i", INTEGER(__builtin_popcountll(a))},
    {"brev.i", INTEGER(reversed(a, t.bits))},
    {"clz.i", INTEGER(a ? __builtin_clzll(a) - (64 - t.bits) : t.bits)},
    {"bfind.shiftamt.i", INTEGER(a ? __builtin_clzll(a) - (64 - t.bits) : ~0ull)},
    {"bfe.i", INTEGER(c % 256 ? Type{(int)(c % 256), t.is_signed}.extend(a >> b % 256) : 0)},
    {"bfi.i", INTEGER((b & ~(low_bits(R(4) % 256) << c % 256)) | (a & low_bits(R(4) % 256)) << c % 256)},
    {"setp.eq.i", INTEGER(a == b)},
    {"setp.ne.i", INTEGER(a != b)},
    {"setp.lt.i", INTEGER(t.less(a, b))},
    {"setp.le.i", INTEGER(!t.less(b, a))},
    {"setp.gt.i", INTEGER(t.less(b, a))},
    {"setp.ge.i", INTEGER(!t.less(a, b))},

    {"add.rn.f", FLOAT(a + b)},
    {"sub.rn.f", FLOAT(a - b)},
    {"mul.rn.f", FLOAT(a * b)},
    {"div.rn.f", FLOAT(a / b)},
    {"rcp.rn.f", FLOAT(1 / a)},
    {"fma.rn.f", FLOAT(std::fma(a, b, c))},
    {"neg.f", FLOAT(-a)},
    {"abs.f", FLOAT(std::fabs(a))},
    {"setp.eq.f", OF_FLOATS(a == b)},
    {"setp.ne.f", OF_FLOATS(a < b || a > b)},
    {"setp.lt.f", OF_FLOATS(a < b)},
    {"setp.le.f", OF_FLOATS(a <= b)},
    {"setp.gt.f", OF_FLOATS(a > b)},
    {"setp.ge.f", OF_FLOATS(a >= b)},
    {"setp.equ.f", OF_FLOATS(!(a < b || a > b))},
    {"setp.neu.f", OF_FLOATS(a != b)},
    {"setp.ltu.f", OF_FLOATS(!(a >= b))},
    {"setp.leu.f", OF_FLOATS(!(a > b))},
    {"setp.gtu.f", OF_FLOATS(!(a <= b))},
    {"setp.geu.f", OF_FLOATS(!(a < b))},
    {"setp.nan.f", OF_FLOATS(a != a || b != b)},
    {"setp.num.f", OF_FLOATS(a == a && b == b)},

    {"cvt.i.i", INTEGER(i.result.extend(a))},
    {"cvt.rn.f.i", INTEGER(as_bits(t.is_signed ? (double)(i64)a : (double)a))},
    {"cvt.rzi.f.f", FLOAT(std::trunc(a))},
    {"cvt.rzi.i.f", OF_FLOATS(to_integer(i.result, std::trunc(a)))},
    {"cvt.rni.i.f", OF_FLOATS(to_integer(i.result, std::nearbyint(a)))},
};
}  // namespace ptx
