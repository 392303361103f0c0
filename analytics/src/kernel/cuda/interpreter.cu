// A kernel for every query, for machines without a compiler: it walks a program (`program.rs`) for each row, over
// columns in any layout. All threads take the same steps, so nothing diverges; what it costs is the stack and the loop
// around it.
//
//   constants   program, its steps, words of a chunk in the table, columns, words of a group, whether each thread
//               keeps the only group for itself
//   a step      two words: operator, two small operands; one large operand
//   program     steps, then how each word of a group takes the next value in

// The numbers are those of `program.rs`.
#define KV_COLUMN 0
#define KV_CONSTANT 1
#define KV_WHOLE 2
#define KV_FLOAT 3
#define KV_ABSOLUTE_WHOLE 4
#define KV_ABSOLUTE_FLOAT 5
#define KV_TO_FLOAT 6
#define KV_COMPARE 7
#define KV_AND 8
#define KV_OR 9
#define KV_NOT 10
#define KV_IS_MISSING 11
#define KV_TEXT 12
#define KV_FILTER 13
#define KV_KEY 14
#define KV_ROWS_OF 15
#define KV_COUNT 16
#define KV_SUM_WHOLE 17
#define KV_SUM_FLOAT 18
#define KV_END 19
#define KV_BINS 20
#define KV_SELECT 21
#define KV_DATE_PART 22

#define KV_TEXT_KEY 1
#define KV_FLOAT_KEY 2

// Values that may wait on the stack.
#define KV_DEPTH 8

// `THREAD_WORDS_MAX` of `layout.rs`.
#define KV_THREAD_WORDS 32

// The pattern of a row. `column` points into the chunk table.
static __device__ __forceinline__ u64 kv_number(const u64* column, u32 row) {
    return kv_decode(__ldg(column), __ldg(column + 2), (u32)__ldg(column + 3), row);
}

static __device__ __forceinline__ bool kv_mark(u64 words, u32 row) {
    return __ldg((const u64*)words + row / 64) >> (row % 64) & 1;
}

static __device__ __forceinline__ bool kv_present(const u64* column, u32 row) {
    return !__ldg(column + 1) || kv_mark(__ldg(column + 1), row);
}

static __device__ __forceinline__ bool kv_whole(u32 sign, i64 a, i64 b, i64* r, bool* known) {
    if (sign == 0) return kv_add_over(a, b, r);
    if (sign == 1) return kv_sub_over(a, b, r);
    if (sign == 2) return kv_mul_over(a, b, r);
    // The smallest number by -1 is the one division that overflows; the device must not meet it, nor a zero.
    bool is_over = b == -1 && a == (i64)(1ull << 63);
    *known = *known && b != 0;
    *r = b == 0 || is_over ? 0 : sign == 5 ? a % b : a / b;
    return is_over && sign != 5;
}

static __device__ __forceinline__ double kv_float(u32 sign, double a, double b) {
    if (sign == 0) return a + b;
    if (sign == 1) return a - b;
    if (sign == 2) return a * b;
    if (sign == 5) return fmod(a, b);
    return sign == 3 ? a / b : trunc(a / b);
}

static __device__ __forceinline__ bool kv_compare(u32 sign, i64 a, i64 b) {
    if (sign == 0) return a == b;
    if (sign == 1) return a != b;
    if (sign == 2) return a < b;
    if (sign == 3) return a <= b;
    return sign == 4 ? a > b : a >= b;
}

extern "C" __global__ void __launch_bounds__(256, 4) interpret(const kv_call call) {
    const u64* program = (const u64*)call.constants[0];
    const u32 steps = (u32)call.constants[1], stride = (u32)call.constants[2], columns = (u32)call.constants[3];
    const u32 words = (u32)call.constants[4], kept_words = (u32)call.kept_words;
    const u64* ops = program + 2 * steps;
    // Without keys a thread accumulates in its own memory, and the lanes combine their words once, at the end.
    const u32 own_words = call.constants[5] ? words : 0;
    u64 own[KV_THREAD_WORDS];
#pragma unroll 1
    for (u32 w = 0; w < own_words; w++) own[w] = kv_nothing((int)__ldg(ops + w));
    for (u32 w = threadIdx.x; w < kept_words; w += KV_THREADS) kept[w] = kv_nothing((int)__ldg(ops + w % words));
    __syncthreads();
    const u32 chunks = (u32)call.chunks;
    for (u32 tile = blockIdx.x; tile < chunks * KV_SLICES; tile += gridDim.x) {
        const u64* chunk = call.table + tile % chunks * stride;
        u32 first = tile / chunks * KV_SLICE, end = min((u32)__ldg(chunk), first + KV_SLICE);
        // Whole warps go through, so that their lanes can join what they have.
        for (u32 from = first; from < end; from += KV_THREADS) {
            u32 row = from + threadIdx.x;
            bool in = row < end;
            if (!in) row = first;
            if (in && __ldg(chunk + 1)) in = !kv_mark(__ldg(chunk + 1), row);
            u64 stack[KV_DEPTH];
            bool known[KV_DEPTH];
            u32 top = 0, slot = 0;
            kv_peers peers = {};
            auto count = [&](u32 at, bool counts) {
                if (own_words) own[at] += counts;
                else kv_count(call, peers, slot * words + at, counts);
            };
            auto take = [&](int op, u32 at, u64 value) {
                if (own_words) own[at] = kv_join(op, own[at], value);
                else kv_combine(call, peers, op, slot * words + at, value);
            };
            for (u32 step = 0; step < steps; step++) {
                u64 code = __ldg(program + 2 * step), large = __ldg(program + 2 * step + 1);
                u32 a = (u32)(code >> 8) & 0xFFFFFFu, b = (u32)(code >> 32);
                const u64* column = chunk + 2 + 4 * a;
                switch (code & 0xFF) {
                    case KV_COLUMN:
                        stack[top] = kv_number(column, row);
                        known[top++] = kv_present(column, row);
                        break;
                    case KV_CONSTANT:
                        stack[top] = large;
                        known[top++] = a;
                        break;
                    case KV_WHOLE: {
                        top--;
                        i64 result;
                        known[top - 1] = known[top - 1] && known[top];
                        bool is_over = kv_whole(a, (i64)stack[top - 1], (i64)stack[top], &result, &known[top - 1]);
                        if (is_over && known[top - 1] && in) atomicMin((i64*)call.error, (i64)large);
                        stack[top - 1] = (u64)result;
                        break;
                    }
                    case KV_FLOAT:
                        top--;
                        known[top - 1] = known[top - 1] && known[top];
                        stack[top - 1] = kv_bits(kv_float(a, kv_f64(stack[top - 1]), kv_f64(stack[top])));
                        break;
                    case KV_ABSOLUTE_WHOLE:
                        if ((i64)stack[top - 1] < 0) stack[top - 1] = 0 - stack[top - 1];
                        if ((i64)stack[top - 1] < 0 && known[top - 1] && in) atomicMin((i64*)call.error, (i64)large);
                        break;
                    case KV_ABSOLUTE_FLOAT: stack[top - 1] &= ~(1ull << 63); break;
                    case KV_TO_FLOAT: stack[top - 1] = kv_bits((double)(i64)stack[top - 1]); break;
                    case KV_DATE_PART: stack[top - 1] = (u64)kv_date_part(a, (i64)stack[top - 1]); break;
                    case KV_COMPARE: {
                        top--;
                        known[top - 1] = known[top - 1] && known[top];
                        i64 left = b ? kv_ordered(stack[top - 1]) : (i64)stack[top - 1];
                        i64 right = b ? kv_ordered(stack[top]) : (i64)stack[top];
                        stack[top - 1] = known[top - 1] && kv_compare(a, left, right);
                        break;
                    }
                    case KV_AND:
                    case KV_OR: {
                        top--;
                        // Known where both are, and where one that is known decides.
                        bool decides = (code & 0xFF) == KV_OR, one = stack[top - 1], other = stack[top];
                        bool is_decided = (known[top - 1] && one == decides) || (known[top] && other == decides);
                        known[top - 1] = (known[top - 1] && known[top]) || is_decided;
                        stack[top - 1] = known[top - 1] && is_decided == decides;
                        break;
                    }
                    case KV_NOT: stack[top - 1] = known[top - 1] && !stack[top - 1]; break;
                    case KV_IS_MISSING:
                        stack[top - 1] = !known[top - 1];
                        known[top - 1] = true;
                        break;
                    case KV_TEXT: {
                        const unsigned char* answers = (const unsigned char*)__ldg(chunk + 2 + 4 * columns + large);
                        known[top] = kv_present(column, row);
                        stack[top] = known[top] && __ldg(answers + kv_number(column, row));
                        top++;
                        break;
                    }
                    case KV_FILTER:
                        top--;
                        in = in && known[top] && stack[top];
                        break;
                    case KV_SELECT: kv_select<1>(call, tile % chunks, from + threadIdx.x, end, in); break;
                    case KV_KEY: {
                        // The next step holds the code of a missing value, and what codes are multiplied by.
                        step++;
                        u64 missing = __ldg(program + 2 * step), times = __ldg(program + 2 * step + 1);
                        u64 number = missing;
                        if (in && kv_present(column, row)) {
                            number = kv_number(column, row);
                            if (b == KV_TEXT_KEY) number = __ldg((const u32*)__ldg(chunk + stride - large) + number);
                            else number = (b == KV_FLOAT_KEY ? (u64)kv_ordered(number) : number) - large;
                        }
                        stack[top - 1] += number * times;
                        break;
                    }
                    case KV_ROWS_OF:
                        // This step precedes every aggregate. The stack holds a dense key, or `a` words to hash.
                        if (a) in = in && kv_find_slot(call, stack, a, words, &slot);
                        else if (top) slot = (u32)stack[0];
                        top = 0;
                        if (!own_words) peers = kv_find_peers(in, slot);
                        count(0, in);
                        break;
                    case KV_COUNT:
                        top--;
                        count(a, in && known[top]);
                        break;
                    case KV_SUM_WHOLE:
                    case KV_SUM_FLOAT: {
                        top--;
                        bool counts = in && known[top];
                        u64 value = counts ? stack[top] : 0;
                        u64 one = value & 0xFFFFFFFFull, other = (u64)((i64)value >> 32);
                        if ((code & 0xFF) == KV_SUM_FLOAT) kv_limbs(value, b, &one, &other);
                        count(a, counts);
                        take(KV_ADD, a + 1, one);
                        take(KV_ADD, a + 2, other);
                        break;
                    }
                    case KV_END: {
                        top--;
                        bool counts = in && known[top];
                        count(a, counts);
                        int op = (int)__ldg(ops + a + 1);
                        take(op, a + 1, !counts ? kv_nothing(op) : b ? (u64)kv_ordered(stack[top]) : stack[top]);
                        break;
                    }
                    case KV_BINS: {
                        // The next step holds the upper end.
                        step++;
                        top--;
                        double value = kv_f64(stack[top]);
                        double low = kv_f64(large), high = kv_f64(__ldg(program + 2 * step));
                        bool counts = in && known[top], is_inside = value >= low && value < high;
                        u32 bin = is_inside ? (u32)((value - low) / (high - low) * b) : 0;
                        // Rounding may carry a number just below the end to it.
                        u32 at = is_inside ? (bin < b ? bin : b - 1) + 1 : value < low ? 0 : b + 1;
                        kv_count_bin(call, slot * words + a + at, counts);
                        break;
                    }
                }
            }
        }
    }
#pragma unroll 1
    for (u32 w = 0; w < own_words; w++) {
        int op = (int)__ldg(ops + w);
        u64 value = kv_join_warp(op, own[w]);
        if (threadIdx.x % KV_LANES == 0) kv_into(op, call.out + w, value);
    }
    __syncthreads();
    for (u32 w = threadIdx.x; w < kept_words; w += KV_THREADS) {
        int op = (int)__ldg(ops + w % words);
        kv_into(op, call.out + w, kept[w]);
    }
}
