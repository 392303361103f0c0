// What every kernel begins with: types, the launch argument, and how values are combined into the words of a group.
typedef unsigned long long u64;
typedef long long i64;
typedef unsigned int u32;

// What a kernel is called with, by value: what is in it costs a thread no register. Constants of a query are here and
// not in the source, so that the next query of the same shape finds its kernel compiled.
struct kv_call {
    const u64* table;
    u64 chunks;
    u64* out;
    u64* error;
    // Words of `out` that each block accumulates in shared memory first: all of them, or none.
    u64 kept_words;
    // Groups that `out` has room for. If it holds bitmaps, the words from one chunk's to the next.
    u64 slots;
    u64 constants[32];
};

#define KV_LANES 32u
#define KV_WARP 0xFFFFFFFFu
#define KV_THREADS 256u
// The rows of a tile, and the tiles of a chunk. A million rows give work to 512 blocks, about all that a device holds.
#define KV_SLICE 2048u
#define KV_SLICES 32u
#define KV_ADD 0
#define KV_MIN 1
#define KV_MAX 2

static __device__ __forceinline__ double kv_f64(u64 bits) { return __longlong_as_double((i64)bits); }
static __device__ __forceinline__ u64 kv_bits(double number) { return (u64)__double_as_longlong(number); }

// A whole number that is ordered as f64 are: zeros equal, NaN above everything.
static __device__ __forceinline__ i64 kv_ordered(u64 bits) {
    u64 magnitude = bits & ~(1ull << 63);
    if (magnitude > 0x7FF0000000000000ull) return 0x7FF8000000000000ll;
    i64 whole = magnitude ? (i64)bits : 0;
    return whole ^ (i64)((u64)(whole >> 63) >> 1);
}

// The pattern of a row, in a column of any layout (`Layout::encoded`). `base` is added to the row's number, or is the
// address of the list that the number indexes.
static __device__ __forceinline__ u64 kv_decode(u64 numbers, u64 base, u32 layout, u32 row) {
    u32 bits = layout & 0xFF;
    u64 mask = bits ? ~0ull >> (64 - bits) : 0;
    u64 number = (__ldg((const u64*)numbers + row * bits / 64) >> (row * bits % 64)) & mask;
    return layout & 0x100 ? __ldg((const u64*)base + number) : base + number;
}

// What a word is before anything was taken in.
static __device__ __forceinline__ u64 kv_nothing(int op) {
    return op == KV_ADD ? 0 : op == KV_MIN ? 0x7FFFFFFFFFFFFFFFull : 1ull << 63;
}

// Takes a value in where others do so at the same time.
static __device__ __forceinline__ void kv_into(int op, u64* at, u64 value) {
    if (value == kv_nothing(op)) return;
    if (op == KV_ADD) atomicAdd(at, value);
    else if (op == KV_MIN) atomicMin((i64*)at, (i64)value);
    else atomicMax((i64*)at, (i64)value);
}

static __device__ __forceinline__ u64 kv_join(int op, u64 one, u64 other) {
    if (op == KV_ADD) return one + other;
    if (op == KV_MIN) return (i64)other < (i64)one ? other : one;
    return (i64)other > (i64)one ? other : one;
}

// What all lanes of a warp have, joined; every lane must come here.
static __device__ __forceinline__ u64 kv_join_warp(int op, u64 value) {
#pragma unroll
    for (u32 lanes = 16; lanes > 0; lanes /= 2) value = kv_join(op, value, __shfl_xor_sync(KV_WARP, value, lanes));
    return value;
}

// Arithmetic that says whether the result did not fit.
static __device__ __forceinline__ bool kv_add_over(i64 a, i64 b, i64* r) {
    *r = (i64)((u64)a + (u64)b);
    return ((a ^ *r) & (b ^ *r)) < 0;
}
static __device__ __forceinline__ bool kv_sub_over(i64 a, i64 b, i64* r) {
    *r = (i64)((u64)a - (u64)b);
    return ((a ^ b) & (a ^ *r)) < 0;
}
static __device__ __forceinline__ bool kv_mul_over(i64 a, i64 b, i64* r) {
    *r = (i64)((u64)a * (u64)b);
    return __mul64hi(a, b) != (*r >> 63);
}

// The bits of an f64 in fixed point, rounded to nearest, as two limbs of 31 bits. `exponent_max` is the largest biased
// exponent of the column. It uses only integers, because most devices run f64 at 1/32 of their speed or less.
static __device__ __forceinline__ void kv_limbs(u64 bits, u32 exponent_max, u64* high, u64* low) {
    u64 significand = (bits << 11 | 1ull << 63) >> 1;
    // Zero has the exponent 0, so its implied bit is shifted out.
    u32 shift = min(exponent_max - ((u32)(bits >> 52) & 0x7FFu), 63u);
    i64 fixed = (i64)(((significand >> shift) + 1) >> 1);
    if ((i64)bits < 0) fixed = -fixed;
    *high = (u64)(fixed >> 31);
    *low = (u64)fixed & 0x7FFFFFFFull;
}

// The year, month, day or hour of a timestamp, for `part` 0 to 3, as `DatePart::of` computes them.
static __device__ __forceinline__ i64 kv_date_part(u32 part, i64 micros) {
    const i64 day_micros = 86400000000ll;
    i64 rest = micros % day_micros;
    if (part == 3) return (rest < 0 ? rest + day_micros : rest) / 3600000000ll;
    // Years begin in March, and days are counted from 1,000 eras of 400 years before the year 0, so none is negative.
    u32 days = (u32)(micros / day_micros) - (rest < 0) + 719468u + 1000u * 146097u;
    u32 day_of_era = days % 146097u;
    u32 year_of_era = (day_of_era - day_of_era / 1460u + day_of_era / 36524u - day_of_era / 146096u) / 365u;
    u32 day_of_year = day_of_era - (365u * year_of_era + year_of_era / 4u - year_of_era / 100u);
    u32 month = (5u * day_of_year + 2u) / 153u;
    if (part == 0) return (i64)(days / 146097u * 400u + year_of_era + (month >= 10u)) - 400000;
    if (part == 1) return month < 10u ? month + 3u : month - 9u;
    return day_of_year - (153u * month + 2u) / 5u + 1u;
}

// Writes to a chunk's bitmap the bits of a thread's ROWS rows from `row` on. Every lane must call this, with rows that
// follow those of the lane before it. The lanes that share a 32-bit word combine it, and the first one stores it.
template <u32 ROWS>
static __device__ __forceinline__ void kv_select(const kv_call& call, u32 chunk, u32 row, u32 end, u32 bits) {
    u32 word = bits << row % 32;
    if (ROWS == 1) word = __ballot_sync(KV_WARP, bits);
    else for (u32 lanes = 1; lanes < 32 / ROWS; lanes *= 2) word |= __shfl_xor_sync(KV_WARP, word, lanes);
    if (row % 32 == 0 && row < end) ((u32*)(call.out + chunk * call.slots))[row / 32] = word;
}
