// Grouped aggregation: how a row finds its slot in the table of groups, and how its values are combined there.

// The block's own copy of the table, if `call.kept_words` is not zero.
extern __shared__ u64 kept[];

// In the error word: a key found no slot. It is below the index of every overflow.
#define KV_FULL -1ll

// A table that is half full has so long a run of used slots about once in 10^10 slots.
#define KV_PROBES_MAX 128u

// Finds or claims the slot of a hashed key by linear probing. Returns false if the table is full.
//
// The key is the last `key_words` of a slot's words, and none of its words is zero. Each is claimed in turn by
// compare-and-swap, and never changes again. A thread moves to the next slot at the first word that differs from its
// own, even if it claimed an earlier one: the thread that beat it has the same earlier words, and completes the key. So
// equal keys pass the same slots and end in the same one, and no thread waits for another.
static __device__ __forceinline__ bool kv_find_slot(const kv_call& call, const u64* key, u32 key_words, u32 words,
                                                    u32* found) {
    u64 hash = 0;
    for (u32 w = 0; w < key_words; w++) {
        hash = (hash ^ key[w]) * 0xBF58476D1CE4E5B9ull;
        hash = (hash ^ hash >> 32) * 0x94D049BB133111EBull;
    }
    u32 slots = (u32)call.slots, slot = __umulhi((u32)(hash >> 32), slots);
#pragma unroll 1
    for (u32 probe = 1; probe <= KV_PROBES_MAX; probe++) {
        u64* stored = call.out + ((slot + 1) * words - key_words);
        bool is_same = true;
        for (u32 w = 0; w < key_words; w++) {
            if (!is_same) continue;
            // A key that is already there costs no atomic operation.
            u64 seen = *(volatile u64*)(stored + w);
            if (!seen) seen = atomicCAS(stored + w, 0ull, key[w]);
            is_same = !seen || seen == key[w];
        }
        *found = slot;
        if (is_same) return true;
        // A scan that will be repeated should end soon.
        if (probe % 8 == 0 && *(volatile i64*)call.error == KV_FULL) return false;
        slot = slot + 1 < slots ? slot + 1 : 0;
    }
    atomicMin((i64*)call.error, KV_FULL);
    return false;
}

// The lanes of a warp whose rows are in the same group. They combine their values by shuffles, and only the first of
// them updates the table, so no two lanes of an atomic instruction address the same word.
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

// Adds to a count. A scan has at most 2^31 rows, so the lower half of the word is enough.
static __device__ __forceinline__ void kv_add_count(const kv_call& call, u32 word, u32 count) {
    if (call.kept_words) atomicAdd((u32*)(kept + word), count);
    else atomicAdd((u32*)(call.out + word), count);
}

// Counts rows in a word of their group; every lane must call this.
static __device__ __forceinline__ void kv_count(const kv_call& call, const kv_peers& peers, u32 word, bool counts) {
    u32 count = __popc(__ballot_sync(KV_WARP, counts) & peers.mask);
    if (peers.is_first && count) kv_add_count(call, word, count);
}

// Counts rows in a word that differs between peers; every lane must call this.
static __device__ __forceinline__ void kv_count_bin(const kv_call& call, u32 word, bool counts) {
    u32 same = __match_any_sync(KV_WARP, counts ? word : ~0u);
    if (counts && same >> threadIdx.x % KV_LANES == 1u) kv_add_count(call, word, __popc(same));
}

// Combines a value into a word of its group; every lane must call this.
static __device__ __forceinline__ void kv_combine(const kv_call& call, const kv_peers& peers, int op, u32 word,
                                                  u64 value) {
#pragma unroll 1
    for (u32 round = 0; round < peers.rounds; round++) {
        u32 source = peers.sources >> 6 * round & 63u;
        u64 other = __shfl_sync(KV_WARP, value, source);
        if (source < KV_LANES) value = kv_join(op, value, other);
    }
    if (!peers.is_first) return;
    if (!call.kept_words) return kv_into(op, call.out + word, value);
    // A 64-bit atomic in shared memory is a compare-and-swap loop, so sums use two native 32-bit additions, and an
    // extreme is written only if it is a new one.
    u64* at = kept + word;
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
