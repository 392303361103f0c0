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
    double number = kv_f64(bits);
    if (number != number) return 0x7FF8000000000000ll;
    i64 whole = (i64)kv_bits(number + 0.0);
    return whole ^ (i64)((u64)(whole >> 63) >> 1);
}

// What a word is before anything was taken in.
static __device__ __forceinline__ u64 kv_nothing(int op) {
    return op == KV_ADD ? 0 : op == KV_MIN ? 0x7FFFFFFFFFFFFFFFull : 1ull << 63;
}

// Takes a value in where others do so at the same time.
static __device__ __forceinline__ void kv_into(int op, u64* at, u64 value) {
    if (op == KV_ADD) { if (value) atomicAdd(at, value); }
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

// The lanes of a warp whose rows are in the same group. They combine their values by shuffles, and only the first of
// them updates shared memory, so no two lanes of an atomic instruction address the same word.
struct kv_peers {
    u32 mask;
    // The lane to read in each round of the reduction, six bits a round; KV_LANES if there is none.
    u32 sources;
    u32 rounds;
    bool is_first;
};

// Every lane must call this. A lane whose row is not selected has no peers.
static __device__ __forceinline__ kv_peers kv_find_peers(bool in, u32 group) {
    u32 lane = threadIdx.x % KV_LANES;
    u32 same = __match_any_sync(KV_WARP, in ? group : ~0u);
    kv_peers peers = {in ? same : 0u, 0u, 0u, in && (same & ((1u << lane) - 1u)) == 0};
    u32 above = peers.mask & (~1u << lane);
    // Pointer jumping: each round doubles the distance to the next peer.
    u32 next = above ? __ffs(above) - 1 : KV_LANES;
#pragma unroll 1
    for (; __any_sync(KV_WARP, next < KV_LANES); peers.rounds++) {
        peers.sources |= next << 6 * peers.rounds;
        u32 further = __shfl_sync(KV_WARP, next, next);
        if (next < KV_LANES) next = further;
    }
    return peers;
}

// Counts rows in shared memory. A scan has at most 2^31 rows, so the lower half of the word is enough.
static __device__ __forceinline__ void kv_count_shared(const kv_peers& peers, u64* at, bool counts) {
    u32 count = __popc(__ballot_sync(KV_WARP, counts) & peers.mask);
    if (peers.is_first && count) atomicAdd((u32*)at, count);
}

// Combines a value into shared memory; every lane must call this. A 64-bit atomic there is a compare-and-swap loop, so
// sums use two native 32-bit additions, and an extreme is written only if it is a new one.
static __device__ __forceinline__ void kv_into_shared(const kv_peers& peers, int op, u64* at, u64 value) {
#pragma unroll 1
    for (u32 round = 0; round < peers.rounds; round++) {
        u32 source = peers.sources >> 6 * round & 63u;
        u64 other = __shfl_sync(KV_WARP, value, source);
        if (source < KV_LANES) value = kv_join(op, value, other);
    }
    if (!peers.is_first) return;
    if (op == KV_ADD) {
        u32 low = (u32)value;
        u32 carry = atomicAdd((u32*)at, low) + low < low;
        u32 high = (u32)(value >> 32) + carry;
        if (high) atomicAdd((u32*)at + 1, high);
        return;
    }
    u64 seen = *(volatile u64*)at;
    if (kv_join(op, seen, value) == seen) return;
    if (op == KV_MIN) atomicMin((i64*)at, (i64)value);
    else atomicMax((i64*)at, (i64)value);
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

// A sum of f64 in fixed point: two limbs, the second one of what the first one rounded away.
static __device__ __forceinline__ void kv_limbs(double value, u64 scale, u64 undo, u64* high, u64* low) {
    i64 first = __double2ll_rn(value * kv_f64(scale));
    double rest = value - (double)first * kv_f64(undo);
    *high = (u64)first;
    *low = (u64)__double2ll_rn(rest * kv_f64(scale) * 2147483648.0);
}
